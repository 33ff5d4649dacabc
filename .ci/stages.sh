# shellcheck shell=bash
# What .ci/run and .ci/release share: running stages by name, and installing what a stage needs.
#
# A script lists its stages in the array `stages`, defines a function `stage_NAME` for each, and calls `run_stages "$@"`. Each stage
# installs and builds what it needs, so that it can run alone. Nothing here changes a build, so the stages share their artifacts
# with the commands of the README.

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
built=$target/debug
tools=${XDG_CACHE_HOME:-$HOME/.cache}/drover/tools
PATH=$tools/node/bin:$PATH:$tools/bin:/usr/sbin

# Runs the stages that are named, or else all of them, and prints their times. The first failure ends the run, unless
# `goes_on_after_failure` is set.
run_stages() {
  local name began status times=() failed=()
  for name in "$@"; do
    if [[ " ${stages[*]} " != *" $name "* ]]; then
      echo "usage: $0 [STAGE...], where the stages are: ${stages[*]}" >&2
      exit 64
    fi
  done
  [ $# -gt 0 ] || set -- "${stages[@]}"

  .ci/dependencies restore "$built"
  for name in "$@"; do
    printf '\n==== %s\n' "$name"
    began=$SECONDS

    # Bash ignores `set -e` in a command that `if` or `||` tests, so the status is read afterwards.
    set +e
    (
      set -e
      "stage_$name"
    ) </dev/null
    status=$?
    set -e

    times+=("$(time_of "$name" $((SECONDS - began)) "$status")")
    echo "==== ${times[-1]}"
    if [ "$status" != 0 ]; then
      failed+=("$name")
      [ -n "${goes_on_after_failure:-}" ] || break
    fi
  done

  printf '%s\n' '' "${times[@]}" "$(time_of total "$SECONDS" 0)"
  if [ ${#failed[@]} != 0 ]; then
    echo "to repeat what has failed: $0 ${failed[*]}" >&2
    exit 1
  fi
  echo 'these stages passed'
}

# time_of NAME SECONDS STATUS
time_of() {
  printf '%-12s %3d min %02d s' "$1" $(($2 / 60)) $(($2 % 60))
  [ "$3" = 0 ] || printf '  FAILED'
}

# Runs one command of a stage, and prints it and its time.
step() {
  local began=$SECONDS
  printf '\n== %s\n' "$*"
  "$@"
  printf -- '-- %d s\n' $((SECONDS - began))
}

# side_by_side FIRST SECOND [ARGUMENT...]
#
# Runs two commands at once, so that each uses the core that the other leaves idle. Fails if either fails, after both have ended.
side_by_side() {
  local first second status=0
  "$1" &
  first=$!
  "${@:2}" &
  second=$!

  wait "$first" || status=$?
  wait "$second" || status=$?
  return "$status"
}

has() { command -v "$1" >/dev/null; }

# Installs the Debian packages of the programs that are missing. Each argument is PROGRAM:PACKAGE.
install_packages() (
  local pair missing=() sudo=()
  for pair in "$@"; do
    has "${pair%:*}" || missing+=("${pair#*:}")
  done
  [ ${#missing[@]} -gt 0 ] || return 0

  [ "$EUID" = 0 ] || sudo=(sudo)
  "${sudo[@]}" apt-get update -q
  # The tests start these servers themselves, on loopback: installing must not start them as system services.
  if [ ! -e /usr/sbin/policy-rc.d ]; then
    printf '#!/bin/sh\nexit 101\n' | "${sudo[@]}" install /dev/stdin /usr/sbin/policy-rc.d
    trap '"${sudo[@]}" rm -f /usr/sbin/policy-rc.d' EXIT
  fi
  "${sudo[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -qy --no-install-recommends "${missing[@]}"
)

# install_tool PROGRAM CONDA_PACKAGE GO_PACKAGE
#
# Takes a program ready from conda-forge, or else builds it with Go. An empty name leaves out that source. The program is still
# missing afterwards if the machine has neither micromamba nor Go.
install_tool() {
  if has "$1"; then return; fi

  mkdir -p "$tools/bin"
  if [ -n "$2" ] && has micromamba && micromamba create -qy -p "$tools/$1" -c conda-forge "$2"; then
    ln -sf "$tools/$1/bin/$1" "$tools/bin"
  elif [ -n "$3" ] && has go; then
    GOBIN=$tools/bin go install "$3"
  fi
}

# The web client needs Node 26, which is newer than Debian 12's.
install_web_packages() {
  is_new_enough() { has npm && printf '%s\n' v26.0.0 "$(node --version)" | sort -CV; }
  if ! is_new_enough && has micromamba; then
    micromamba create -qy -p "$tools/node" -c conda-forge nodejs=26
    hash -r
  fi
  is_new_enough || { echo 'the web client needs Node 26 or later with npm; install it, or micromamba' >&2; exit 1; }

  # npm writes this file at the end of an installation.
  if [ ! client/web/node_modules/.package-lock.json -nt client/web/package-lock.json ]; then
    npm --prefix client/web ci --prefer-offline --no-audit --no-fund
  fi
}

# Builds the tests, and with them the programs and the examples.
build_tests() {
  cargo test --workspace --locked --no-run --quiet
}

# Names the last release's program for the tests of the way back. Without the git history, they are reported as skipped.
use_last_release() {
  DROVER_TEST_RELEASED_PROGRAM=$(tests/services/last-release)
  export DROVER_TEST_RELEASED_PROGRAM
}

# These files of web tests run in .ci/release, and all others in .ci/run.
tests_in_other_browsers=(test/firefox.test.ts test/webkit.test.ts)

# Runs Node's test runner in client/web with these arguments, on the programs that were built with the tests.
web_tests() (
  install_web_packages
  build_tests
  export RELAY_PROGRAM=$built/drover CHAT_PROGRAM=$built/examples/chat JUDGE_PROGRAM=$built/examples/mls_judge
  export FIRST_CLIENT_PROGRAM=$built/examples/first_client
  cd client/web
  npx tsx --test --test-reporter=spec "$@"
)
