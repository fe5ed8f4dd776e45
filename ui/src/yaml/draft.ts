// The state of the page that creates objects. Pure.

import type { Outcome } from "../actions/create";

export interface Draft {
  text: string;
  /** A text whose loss costs nothing: an example, or what was created. */
  settled: string;
  namespace: string;
  /** The text that `outcomes` are of. */
  sent: string;
  outcomes: Outcome[];
  /** What a retry skips. It is emptied when the whole text has been created. */
  created: Outcome[];
}

export const newDraft = (namespace: string, example = ""): Draft => ({
  text: example,
  settled: example,
  namespace,
  sent: "",
  outcomes: [],
  created: [],
});

export const isUnsaved = ({ text, settled }: Draft): boolean => text.trim() !== "" && text.trim() !== settled.trim();

/** Only a settled text is replaced. */
export function withText(draft: Draft, more: string, from: "example" | "file"): Draft {
  if (isUnsaved(draft)) return { ...draft, text: `${draft.text.trimEnd()}\n---\n${more}` };
  return { ...draft, text: more, settled: from === "example" ? more : "" };
}
