// One action on the objects that were selected when its dialog opened. Pure.

import type { KubeObject } from "../api/resources";

export const LISTED = 100;
const AT_ONCE = 4;

export const labelOf = ({ metadata }: KubeObject): string =>
  [metadata?.namespace, metadata?.name].filter(Boolean).join("/");

export class Batch {
  /** The settings with which each object has succeeded. */
  private readonly done = new Map<KubeObject, string>();

  constructor(readonly objects: KubeObject[]) {}

  /** One that is refused does not stop the others. A retry with the same `settings` skips those that succeeded. */
  async run(act: (object: KubeObject) => Promise<unknown>, settings: string, signal: AbortSignal): Promise<void> {
    const { objects, done } = this;
    const [queue, refusals] = [objects.filter((it) => done.get(it) !== settings), [] as string[]];
    const work = async () => {
      for (let object; !signal.aborted && (object = queue.shift());) {
        try {
          await act(object);
          done.set(object, settings);
        } catch (error) {
          refusals.push((objects.length > 1 ? `${labelOf(object)}: ` : "") + (error as Error).message);
        }
      }
    };
    await Promise.all(Array.from({ length: AT_ONCE }, work));
    const summary = objects.length > 1 ? [`${refusals.length} of ${objects.length} failed.`] : [];
    if (refusals.length > 0) throw new Error([...summary, ...refusals.slice(0, LISTED)].join("\n"));
  }
}
