// The one error type that the library throws.

/** What went wrong. The section "Errors" of docs/reference/web-client.md says what to do about each. */
export type ErrorCode =
  | "unreachable"
  | "refused"
  | "protocol"
  | "bad-link"
  | "wrong-code"
  | "invite-used"
  | "not-host"
  | "removed"
  | "out-of-step"
  | "waiting"
  | "clock-skew"
  | "no-room"
  | "store-in-use"
  | "store-failed"
  | "expired"
  | "invalid"
  | "aborted"
  | "closed";

interface Details {
  cause?: unknown;
  retryable?: boolean;
  retryAfterMs?: number;
  relayCode?: string;
}

/** A failure. Its message is written for the user, and says what to do. */
export class RoomError extends Error {
  override readonly name = "RoomError";
  readonly code: ErrorCode;
  /** Whether the same call may succeed later, without any change. */
  readonly retryable: boolean;
  /** How long the relay asked the client to wait, or 0. */
  readonly retryAfterMs: number;
  /** The relay's class and code, such as `quota/rate_limited`, if `code` is `refused`. */
  readonly relayCode: string | undefined;

  constructor(code: ErrorCode, message: string, details: Details = {}) {
    super(message, { cause: details.cause });
    this.code = code;
    this.retryable = details.retryable ?? code === "unreachable";
    this.retryAfterMs = details.retryAfterMs ?? 0;
    this.relayCode = details.relayCode;
  }
}

/** The error for bytes that break the protocol. */
export function malformed(what: string, cause?: unknown): RoomError {
  return new RoomError("protocol", `Received ${what}. Check that the address is that of a Drover relay.`, { cause });
}

/** Returns a `RoomError` as it is, and wraps any other error as a fault of the protocol. */
export function asRoomError(error: unknown): RoomError {
  return error instanceof RoomError ? error : malformed("data that could not be processed", error);
}

/** Whether an error is the relay's refusal with this code. */
export function isRefusal(error: unknown, relayCode: string): boolean {
  return error instanceof RoomError && error.relayCode === relayCode;
}
