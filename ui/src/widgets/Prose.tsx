// A message of the server, with its `commands` set as code.

import { printable } from "../format";

export function Prose({ text }: { text: string }) {
  return (
    <>
      {printable(text)
        .split("`")
        .map((piece, at) => (at % 2 ? <code key={at}>{piece}</code> : piece))}
    </>
  );
}
