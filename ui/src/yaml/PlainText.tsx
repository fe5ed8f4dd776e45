// Stops plain text from being saved in a Secret's `data`, where it would be read as base64.

import { printable } from "../format";

interface Props {
  keys: string[];
  accepted: boolean;
  onAccept: (accepted: boolean) => void;
}

export const plainTextAdvice = (keys: string[]): string =>
  printable(
    `This looks like plain text in data, which holds base64: ${keys.join(", ")}. Put plain text under stringData.`,
  );

export function PlainText({ keys, accepted, onAccept }: Props) {
  if (keys.length === 0) return null;
  return (
    <div class="problem warning" role="alert">
      {plainTextAdvice(keys)}
      <label class="check">
        <input type="checkbox" checked={accepted} onChange={() => onAccept(!accepted)} /> It is the base64 of binary
        data
      </label>
    </div>
  );
}
