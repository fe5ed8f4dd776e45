import { printable } from "../format";

export function Problem({ error }: { error?: Error }) {
  if (!error) return null;
  return (
    <p class="problem" role="alert">
      {printable(error.message)}
    </p>
  );
}
