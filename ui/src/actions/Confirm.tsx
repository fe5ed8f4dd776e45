// A button that asks before it acts, and shows the server's refusal.

import type { ComponentChildren } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { asApiError } from "../api/client";
import { clusterName } from "../api/session";
import { Dialog } from "../widgets/Dialog";
import { Problem } from "../widgets/Problem";

interface Props {
  verb: string;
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
        {props.verb}
      </button>
      {open && <Question {...props} onClose={() => setOpen(false)} />}
    </>
  );
}

interface QuestionProps extends Props {
  /** A reason for which the action would fail, shown before it is tried. */
  obstacle?: Error;
  onClose: () => void;
}

export function Question({ verb, title, danger, action, children, obstacle, onClose }: QuestionProps) {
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
        <Problem error={busy ? undefined : (obstacle ?? error)} />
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
