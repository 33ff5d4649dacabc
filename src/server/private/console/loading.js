// Loading one part of the page: only its latest answer is shown, and the part is marked once that has grown old.

import { $, clock } from './view.js';

/** Figures are old after this long without a newer answer. That is two polls of the lists, and four of the plots. */
const OLD_AFTER_MS = 8000;

/**
 * Returns a function that runs `request`, and passes the answer and its own arguments to `show`, unless it has been called again
 * meanwhile. `show` returns false if it has kept the earlier rows, which then keep their age and their mark.
 *
 * `mark` gets the reason why what is shown is old, or an empty text once it is current. A slow request is not given up for that,
 * since a large relay may need its time.
 */
export function loader(request, show, mark) {
  let uses = 0;
  let shownAt;
  let watchdog;

  function markOld(reason) {
    clearTimeout(watchdog);
    mark(shownAt ? `These figures are from ${clock(shownAt)}. ${reason}` : reason);
  }

  function watch() {
    clearTimeout(watchdog);
    watchdog = setTimeout(markOld, OLD_AFTER_MS, 'Waiting for the relay.');
  }

  return async (...options) => {
    const use = ++uses;
    if (use === 1) watch();
    try {
      const answer = await request();
      if (use !== uses) return;
      watch();
      if (show(answer, ...options) === false) return;
      shownAt = Date.now();
      mark('');
    } catch (error) {
      if (use === uses) markOld(error.message);
    }
  };
}

/** Returns the `mark` of a section or dialog. It has a line of its own, so that a refresh never erases an action's error. */
export const marking = (place) => (reason) => {
  $(`${place} .outdated`).textContent = reason;
  $(place).classList.toggle('stale', Boolean(reason));
};
