// The unsaved edits of YAML tabs. They outlast a visit to another page, and the deletion of their object.

import type { KubeObject } from "../api/resources";
import { whenUserLeaves } from "../api/session";
import { Store, useStore } from "../state/store";

export interface Draft {
  original: KubeObject;
  /** The text that the edit began with. */
  start: string;
  text: string;
  /** It began while the values were shown. */
  isRevealed: boolean;
  preview?: { before: KubeObject; after: KubeObject; warnings: string[] };
}

const drafts = new Store<ReadonlyMap<string, Draft>>(new Map());
addEventListener("beforeunload", (event) => {
  if ([...drafts.value.values()].some((it) => it.text !== it.start)) event.preventDefault();
});
whenUserLeaves(() => drafts.set(new Map()));

/** `id` names an object by its resource, namespace and name. */
export const useDraft = (id: string): Draft | undefined => useStore(drafts).get(id);

export function changeDraft(id: string, change: (draft: Draft | undefined) => Draft | undefined): void {
  const [all, changed] = [new Map(drafts.value), change(drafts.value.get(id))];
  if (changed) all.set(id, changed);
  else all.delete(id);
  drafts.set(all);
}
