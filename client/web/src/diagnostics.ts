// Tells the application what the library has refused or ignored, and why. None of that makes a call fail.

/** Something that the library has refused or ignored. It has no text, name or secret of any member. */
export interface Diagnostic {
  /** The part of the library that reports it, such as `commits`. Neither this nor the wording is promised. */
  readonly part: string;
  readonly message: string;
  /** The error behind it, if there is one. */
  readonly cause?: unknown;
}

/** Reports one diagnostic. It returns `undefined`, so that it can end a `catch`. */
export type Diagnose = (message: string, cause?: unknown) => undefined;

export class Diagnostics {
  constructor(private readonly listener?: (diagnostic: Diagnostic) => unknown) {}

  /** Returns the function with which one part of the library reports its diagnostics. */
  of(part: string): Diagnose {
    const { listener } = this;
    return (message, cause) => {
      // The listener runs in a task of its own, so that one that throws cannot leave the room half changed.
      if (listener) queueMicrotask(() => listener({ part, message, cause }));
      return undefined;
    };
  }
}
