// Runs on the audio thread, and posts the microphone's samples to the page in frames of 20 ms.

// TypeScript has no declarations for the globals of an audio worklet.
declare const currentTime: number;
declare const AudioWorkletProcessor: new () => { readonly port: MessagePort };
declare function registerProcessor(name: string, processor: unknown): void;

const FRAME_SAMPLES = 960;

class Capture extends AudioWorkletProcessor {
  private readonly samples = new Float32Array(FRAME_SAMPLES);
  private filled = 0;

  process(inputs: Float32Array[][]): boolean {
    for (const sample of inputs[0]?.[0] ?? []) {
      this.samples[this.filled++] = sample;
      if (this.filled < FRAME_SAMPLES) continue;
      this.port.postMessage({ samples: this.samples, time: currentTime });
      this.filled = 0;
    }
    return true;
  }
}

registerProcessor("capture", Capture);
