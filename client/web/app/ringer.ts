// The sound of an incoming call. Browsers keep a page silent until it has had a click or a key press, so this also
// finds out whether the sound is blocked.

const TONE_HZ = 660;
const VOLUME = 0.15;

/** One ring consists of four beeps, which start at these times. It is repeated until the time is up. */
const BEEP_STARTS_S = [0, 0.3, 1.2, 1.5];
const BEEP_S = 0.2;
const RING_PERIOD_S = 4;
const RINGING_S_MAX = 30;

/** Audio that has not started after this long counts as blocked. A browser reports no error, but lets it wait. */
const START_WAIT_MS = 1500;

export class Ringer {
  /** Whether the browser has left the latest request to play sound unanswered. */
  isBlocked = false;

  /** All calls share one context, because Safari allows sound only to a context that a click has started before. */
  private readonly context = new AudioContext();
  private ringing: { tone: OscillatorNode; volume: GainNode; timer: ReturnType<typeof setTimeout> } | undefined;
  private isStarting = false;

  constructor(private readonly onChange: () => void) {
    // Trying at once lets the page warn of blocked sound before a call is missed.
    this.startAudio();
    for (const name of ["click", "keydown"]) {
      document.addEventListener(name, () => {
        if (this.isStarting) this.startAudio();
      });
    }
  }

  get isRinging(): boolean {
    return this.ringing !== undefined;
  }

  /** Rings until `stop` is called or the time is up. */
  start(): void {
    if (this.ringing) return;
    const { context } = this;

    // All beeps are scheduled on the audio clock, because a browser delays the timers of a hidden page.
    const volume = new GainNode(context, { gain: 0 });
    for (let ringStart = 0; ringStart < RINGING_S_MAX; ringStart += RING_PERIOD_S) {
      for (const beepStart of BEEP_STARTS_S) {
        const at = context.currentTime + ringStart + beepStart;
        volume.gain.setValueAtTime(VOLUME, at).setValueAtTime(0, at + BEEP_S);
      }
    }
    const tone = new OscillatorNode(context, { frequency: TONE_HZ });
    tone.connect(volume).connect(context.destination);
    tone.start();

    const timer = setTimeout(() => {
      this.stop();
      this.onChange();
    }, 1000 * RINGING_S_MAX);
    this.ringing = { tone, volume, timer };
    this.startAudio();
  }

  stop(): void {
    if (!this.ringing) return;
    const { tone, volume, timer } = this.ringing;
    this.ringing = undefined;
    clearTimeout(timer);
    tone.stop();
    volume.disconnect();
    if (!this.isStarting) this.suspendAudio();
  }

  /** Asks the browser to run the audio context, and notes whether it does. */
  private startAudio(): void {
    this.isStarting = true;
    const timer = setTimeout(() => {
      this.isBlocked = this.isStarting;
      this.onChange();
    }, START_WAIT_MS);

    const started = () => {
      clearTimeout(timer);
      this.isStarting = false;
      this.isBlocked = false;
      if (!this.ringing) this.suspendAudio();
      this.onChange();
    };
    this.context.resume().then(started, () => undefined);
  }

  /** Releases the speakers between calls, since a running context drains the battery even while it is silent. */
  private suspendAudio(): void {
    this.context.suspend().catch(() => undefined);
  }
}
