// The microphone and the speakers, with Opus through WebCodecs in between.

import type { CallFrame } from "../src/index.js";
import { JitterBuffer } from "./jitter.js";

const SAMPLE_RATE = 48_000;
const FRAME_US = 20_000;
const OPUS = { codec: "opus", sampleRate: SAMPLE_RATE, numberOfChannels: 1 };
const BITS_PER_SECOND = 32_000;

const START_WAIT_MS = 20_000;

/** Frames that have waited this long for the page's thread are too old to be worth sending. */
const CAPTURE_AGE_S_MAX = 0.2;

/** Only Safari has this. */
const { audioSession } = navigator as { audioSession?: { type: "auto" | "playback" } };

/** Names what this browser lacks for a call. The list is empty if it can call. */
export async function missingForCalls(): Promise<string[]> {
  const missing = [];
  if (typeof AudioWorkletNode === "undefined") missing.push("audio worklets");

  if (typeof AudioEncoder === "undefined" || typeof AudioDecoder === "undefined") {
    missing.push("WebCodecs for audio");
  } else {
    const answers = await Promise.all([AudioEncoder.isConfigSupported(OPUS), AudioDecoder.isConfigSupported(OPUS)]);
    if (answers.some(({ supported }) => !supported)) missing.push("the Opus codec");
  }
  return missing;
}

export class Audio {
  /** Receives the microphone's frames. */
  onFrame: (frame: Uint8Array) => void = () => undefined;
  isMuted = false;
  /** What to tell the user if there is no microphone. It is empty if there is one. */
  whyOnlyListening = "";

  private readonly output: AnalyserNode;
  private readonly speakers = new Map<string, Speaker>();
  private readonly closing = new AbortController();
  private encoder: AudioEncoder | undefined;
  private tracks: MediaStreamTrack[] = [];

  private constructor(private readonly context: AudioContext) {
    this.output = new AnalyserNode(context);
    this.output.connect(context.destination);

    // iOS interrupts the audio for a locked screen or a phone call, and may let it resume only after a tap.
    const resume = () => {
      if (context.state !== "running") context.resume().catch(() => undefined);
    };
    const { signal } = this.closing;
    context.addEventListener("statechange", resume, { signal });
    for (const name of ["visibilitychange", "click"]) document.addEventListener(name, resume, { signal });
  }

  static async open(onFailure: (message: string) => void): Promise<Audio> {
    // Without a microphone, Safari starts only a context that was made during the click.
    const audio = new Audio(new AudioContext({ sampleRate: SAMPLE_RATE }));
    try {
      await audio.openMicrophone(onFailure);
      await start(audio.context);
      return audio;
    } catch (error) {
      audio.close();
      throw error;
    }
  }

  /** The clock of an interrupted context stands still, so the frames of that time would all be played at once. */
  readonly play = (frame: CallFrame): void => {
    if (this.context.state !== "running") return;
    const speaker = this.speakers.get(frame.device) ?? new Speaker(this.context, this.output);
    this.speakers.set(frame.device, speaker);
    speaker.play(frame);
  };

  /** Releases the decoders of those who have left. */
  keepOnly(devices: string[]): void {
    for (const [device, speaker] of this.speakers) {
      if (devices.includes(device)) continue;
      speaker.close();
      this.speakers.delete(device);
    }
  }

  /** A muted microphone sends silence, so the others' figures for the loss stay meaningful. */
  toggleMute(): void {
    this.isMuted = !this.isMuted;
    for (const track of this.tracks) track.enabled = !this.isMuted;
  }

  /** The peak of what is being played, from 0 to 1. */
  level(): number {
    const samples = new Float32Array(this.output.fftSize);
    this.output.getFloatTimeDomainData(samples);
    return Math.max(...samples);
  }

  close(): void {
    this.closing.abort();
    for (const track of this.tracks) track.stop();
    if (this.encoder?.state === "configured") this.encoder.close();
    if (audioSession) audioSession.type = "auto";
    this.keepOnly([]);
    void this.context.close();
  }

  private async openMicrophone(onFailure: (message: string) => void): Promise<void> {
    let microphone: MediaStream;
    try {
      const audio = { echoCancellation: true, noiseSuppression: false };
      microphone = await navigator.mediaDevices.getUserMedia({ audio });
    } catch (error) {
      const isRefused = error instanceof DOMException && error.name === "NotAllowedError";
      const refused = "the microphone is blocked. To speak, allow it in the browser's site settings";
      const missing = "no microphone can be used. To speak, connect one or close the program that uses it";
      this.whyOnlyListening = `You are only listening, because ${isRefused ? refused : missing}, and join again.`;

      // An iPhone in silent mode would otherwise mute a page that does not record.
      if (audioSession) audioSession.type = "playback";
      return;
    }

    this.tracks = microphone.getTracks();
    for (const track of this.tracks) track.onended = () => onFailure("The microphone has been disconnected.");
    await this.capture(microphone, onFailure);
  }

  private async capture(microphone: MediaStream, onFailure: (message: string) => void): Promise<void> {
    this.encoder = new AudioEncoder({
      output: (chunk) => {
        const frame = new Uint8Array(chunk.byteLength);
        chunk.copyTo(frame);
        this.onFrame(frame);
      },
      error: () => onFailure("The audio encoder has failed."),
    });
    // A constant bit rate keeps the frames' sizes from revealing anything about the speech.
    const opus = { frameDuration: FRAME_US };
    this.encoder.configure({ ...OPUS, bitrate: BITS_PER_SECOND, bitrateMode: "constant", opus });

    await this.context.audioWorklet.addModule("capture.js");
    const capture = new AudioWorkletNode(this.context, "capture", {
      numberOfOutputs: 0,
      channelCountMode: "explicit",
      channelCount: 1,
    });
    capture.port.onmessage = ({ data }: MessageEvent<Captured>) => this.encode(data);
    this.context.createMediaStreamSource(microphone).connect(capture);
  }

  private encode({ samples, time }: Captured): void {
    if (this.encoder?.state !== "configured" || this.context.currentTime - time > CAPTURE_AGE_S_MAX) return;
    const shape = { sampleRate: SAMPLE_RATE, numberOfChannels: 1, numberOfFrames: samples.length };
    const data = new AudioData({ ...shape, format: "f32", timestamp: Math.round(time * 1e6), data: samples });
    this.encoder.encode(data);
    data.close();
  }
}

/** What capture.js posts. `time` is in seconds of the audio context. */
interface Captured {
  samples: Float32Array<ArrayBuffer>;
  time: number;
}

/** Without speakers, Firefox reports no error, but never starts the audio. That silences the microphone too. */
function start(context: AudioContext): Promise<void> {
  return new Promise((resolve, reject) => {
    const message = "The browser cannot play sound. Connect speakers or headphones, and try again.";
    setTimeout(() => reject(new Error(message)), START_WAIT_MS);
    context.resume().then(resolve, reject);
  });
}

/** Decodes and plays the frames of one participant. */
class Speaker {
  private readonly buffer = new JitterBuffer();
  private decoder: AudioDecoder | undefined;
  /** When each frame in the decoder is to be played. */
  private playTimes: number[] = [];
  private timer: ReturnType<typeof setTimeout> | undefined;

  constructor(
    private readonly context: AudioContext,
    private readonly output: AudioNode,
  ) {}

  play({ seq, data }: CallFrame): void {
    this.buffer.add(seq, data, this.context.currentTime);
    this.decodeDue();
  }

  close(): void {
    clearTimeout(this.timer);
    if (this.decoder?.state === "configured") this.decoder.close();
  }

  private decodeDue(): void {
    for (const { seq, data, playAt } of this.buffer.takeDue(this.context.currentTime)) {
      const decoder = this.decoder?.state === "configured" ? this.decoder : this.newDecoder();
      this.playTimes.push(playAt);
      decoder.decode(new EncodedAudioChunk({ type: "key", timestamp: seq * FRAME_US, data }));
    }

    clearTimeout(this.timer);
    if (!this.buffer.isEmpty) this.timer = setTimeout(() => this.decodeDue(), 10);
  }

  /** A frame that is not Opus closes the decoder, and the next frame then gets a new one. */
  private newDecoder(): AudioDecoder {
    this.playTimes = [];
    this.decoder = new AudioDecoder({ output: (data) => this.schedule(data), error: () => undefined });
    this.decoder.configure(OPUS);
    return this.decoder;
  }

  private schedule(data: AudioData): void {
    const buffer = new AudioBuffer({ length: data.numberOfFrames, sampleRate: data.sampleRate });
    data.copyTo(buffer.getChannelData(0), { planeIndex: 0, format: "f32-planar" });
    data.close();

    const source = new AudioBufferSourceNode(this.context, { buffer });
    source.connect(this.output);
    source.start(this.playTimes.shift());
  }
}
