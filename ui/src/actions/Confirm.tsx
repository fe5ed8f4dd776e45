// A button that asks before it acts, and shows the server's refusal.

import type { ComponentChildren } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { asApiError } from "../api/client";
import { clusterName } from "../api/session";
import { Dialog } from "../widgets/Dialog";
import { Problem } from "../widgets/Problem";

interface Props {
  verb: string;
  /** Of the button that opens the dialog, if it is not the verb. */
  label?: string;
  onOpen?: () => void;
  title: string;
  danger?: boolean;
  /** Gets the dialog's fields. The signal aborts when the dialog is closed. */
  action: (form: FormData, signal: AbortSignal) => Promise<unknown>;
  children: ComponentChildren;
}

export function Confirm(props: Props) {
  const [open, setOpen] = useState(false);
  return (
    <>
      <button
        onClick={() => {
          props.onOpen?.();
          setOpen(true);
        }}
      >
        {props.label ?? props.verb}
      </button>
      {open && <Question {...props} onClose={() => setOpen(false)} />}
    </>
  );
}

function Question({ verb, title, danger, action, children, onClose }: Props & { onClose: () => void }) {
  const [busy, setBusy] = useState(false);
  const [error, setError] = useState<Error>();
  const abort = useRef(new AbortController());
  useEffect(() => () => abort.current.abort(), []);
  const submit = (event: SubmitEvent) => {
    event.preventDefault();
    setBusy(true);
    setError(undefined);
    action(new FormData(event.target as HTMLFormElement), abort.current.signal).then(onClose, (thrown: unknown) => {
      setError(asApiError(thrown));
      setBusy(false);
    });
  };
  return (
    <Dialog title={title} onClose={onClose}>
      <form onSubmit={submit}>
        <p class="muted">
          In the cluster <strong>{clusterName.value}</strong>
        </p>
        {children}
        <Problem error={error} />
        <footer>
          <button type="button" onClick={onClose}>
            Cancel
          </button>
          <button class={danger ? "danger" : "primary"} disabled={busy}>
            {verb}
          </button>
        </footer>
      </form>
    </Dialog>
  );
}
