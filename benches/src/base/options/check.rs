//! The checks of a measurement's options that come before anything is started.

use super::heading::CALLS;
use super::outputs::{check_apart, is_standard_output, scratch_beside};
use super::{CallOptions, Latency, Options, Side, TOKEN, Transport};
use crate::base::error::Error;
use crate::base::traffic::Traffic;
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

impl Options {
    /// Checks the rules of all scenarios that the argument parser cannot express.
    ///
    /// # Errors
    /// [`Error::Usage`].
    pub(crate) fn check(&self) -> Result<(), Error> {
        let usage = |what: &str| Err(Error::Usage(what.into()));

        let media_only = !self.calls.is_empty()
            || !self.participants.is_empty()
            || !self.frames.is_empty()
            || self.until_p99.is_some()
            || self.replay_mb.is_some()
            || (self.latency, self.side) != (Latency::OneWay, Side::Both)
            || self.call != CallOptions::default()
            || self.size.len() > 1;
        // The headings in a scenario's declaration define which groups of flags it takes.
        if media_only && !self.scenario.has_heading(CALLS) {
            return usage(
                "--calls, --participants, --frames, --until-p99, --latency, --side, --replay-mb, \
                 --traffic, --key-frame, --adapt, --report-ms, --start, --pictures, --senders, --viewers, --playout-ms, --threads and a list of sizes are for media",
            );
        }

        self.check_video()?;

        if self.lease.is_some() && self.scenario.meaning("lease").is_none() {
            return usage("--lease is for cluster");
        }

        if !self.is_spawned() {
            // The scenario `link` measures the emulated link without any relay, so it has nothing to spawn.
            let varies_relay = !self.vary.is_empty() && !self.scenario.traits.measures_link;
            if !self.drivers.is_empty() || varies_relay || self.against.is_some() {
                return usage("--drivers, --vary and --against need --spawn");
            }
            let is_plain = self.url.as_deref().and_then(Transport::of_url) == Some(Transport::Ws);
            let names_plain = self.transports.contains(&Transport::Ws);
            if names_plain || (is_plain && !self.transports.is_empty()) {
                return usage(
                    "with --url, --transports chooses between wss and QUIC on a relay that has TLS",
                );
            }
        }

        if !self.invite.is_empty() && self.invite().is_none() {
            return usage("--invite needs one code: --invite LINK CODE, or --invite LINK --code CODE");
        }
        if self.metrics.is_some() && self.invite.is_empty() && self.keys.is_none() {
            super::read_token()?;
        }
        if self.is_operator() && (self.side != Side::Both || self.save_keys.is_some()) {
            return usage("--side and --save-keys need a workspace that stays: --invite or --keys");
        }
        if !self.generators.is_empty() {
            if !self.is_operator() {
                return usage(&format!(
                    "--generators needs --url and --metrics with {TOKEN} set, and no --invite or --keys"
                ));
            }
            if self.call.main_traffic().file().is_some() {
                return usage("--generators takes --traffic steady, voice or video, and no file");
            }
        }
        if self.is_spawned() && self.side != Side::Both {
            return usage("--side is for a relay that is not spawned");
        }
        if self.side == Side::Near && self.latency != Latency::RoundTrip {
            return usage("--side near needs --latency round-trip: the other side has another clock");
        }
        if self.side == Side::Far && self.until_p99.or(self.replay_mb).is_some() {
            return usage("--side far answers; --until-p99 and --replay-mb are for the near side");
        }

        if !(self.seconds > 0.0 && self.seconds.is_finite()) {
            return usage("--seconds has to be above 0");
        }
        if self.rate.is_some_and(|rate| !(rate > 0.0 && rate <= 1e8)) {
            return usage("--rate has to be above 0 and at most 100000000");
        }
        if self.until_p99.is_some_and(|ms| ms.is_nan() || ms <= 0.0) {
            return usage("--until-p99 has to be above 0");
        }
        Ok(())
    }

    /// Checks the options that only a video has, and that one process has to score.
    fn check_video(&self) -> Result<(), Error> {
        let usage = |what: &str| Err(Error::Usage(what.into()));
        let call = &self.call;

        if call.traffic.len() > 1 + usize::from(call.voice().is_some()) {
            return usage(
                "--traffic can be given twice, for one video with key frames and one voice beside it",
            );
        }
        if call.key_frame.is_some() && call.main_traffic() != Traffic::VIDEO {
            return usage("--key-frame is for --traffic video");
        }
        if call.no_sender_repeats && !self.sends_video() {
            return usage("--no-sender-repeats is for video, since senders of voice never repeat");
        }
        if call.pictures.is_some() && !self.sends_video() {
            return usage("--pictures needs --traffic video, or a clip with key frames");
        }
        if call.pictures.as_deref().is_some_and(is_standard_output) {
            return usage("--pictures needs a file, and not `-`");
        }

        let is_scored_here =
            (self.latency, self.side) == (Latency::OneWay, Side::Both) && self.generators.is_empty();
        if !is_scored_here && (call.adapt.is_some() || call.pictures.is_some() || call.voice().is_some()) {
            return usage(
                "--adapt, --pictures and a second --traffic need each sender and its viewers in this process, \
                 so they take no --latency round-trip, --side or --generators",
            );
        }
        if call.adapt.is_some() && self.until_p99.is_some() {
            return usage(
                "a search needs a fixed load, and with --adapt the senders lower theirs instead of being late",
            );
        }
        Ok(())
    }

    /// The files that describe the load and the link.
    pub(crate) fn inputs(&self) -> Vec<&Path> {
        let mut inputs = Vec::from_iter(self.call.traffic.iter().filter_map(|traffic| traffic.file()));
        for pair in self.network.link.iter().chain(&self.vary) {
            if let Some((_, traces)) = pair.split_once("trace=") {
                inputs.extend(traces.split(',').map(|trace| Path::new(trace.trim())));
            }
        }
        inputs
    }

    /// Checks that the output files can be written, before the measurement uses up an invite or an hour.
    ///
    /// # Errors
    /// [`Error::Output`].
    pub(crate) fn check_outputs(&self) -> Result<(), Error> {
        self.outputs.check()?;
        for input in self.inputs() {
            self.outputs.check_apart_from(input)?;
        }

        if let Some(path) = &self.call.pictures {
            self.inputs()
                .iter()
                .try_for_each(|input| check_apart(path, input))?;
            let opened = OpenOptions::new().append(true).create(true).open(path);
            opened.map_err(|source| Error::Output {
                path: path.clone(),
                source,
            })?;
            let is_capture = self
                .network
                .pcap
                .iter()
                .any(|pcap| check_apart(pcap, path).is_err());
            if is_capture || self.outputs.check_apart_from(path).is_err() {
                return Err(Error::Usage(
                    "--pictures needs a file that no other option writes".into(),
                ));
            }
            scratch_beside(path)?;
        }

        if let Some(path) = &self.save_keys {
            let opened = OpenOptions::new()
                .append(true)
                .create(true)
                .mode(0o600)
                .open(path);
            opened.map_err(|source| Error::Output {
                path: path.clone(),
                source,
            })?;
        }
        Ok(())
    }
}
