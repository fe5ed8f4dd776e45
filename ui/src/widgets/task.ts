// One action at a time, and its error.

import { useState } from "preact/hooks";
import { asApiError } from "../api/client";

export interface Task {
  busy: boolean;
  error?: Error;
  run: (act: () => Promise<void> | void) => void;
}

export function useTask(): Task {
  const [state, setState] = useState<Omit<Task, "run">>({ busy: false });
  const run = async (act: () => Promise<void> | void) => {
    setState({ busy: true });
    try {
      await act();
      setState({ busy: false });
    } catch (thrown) {
      setState({ busy: false, error: asApiError(thrown) });
    }
  };
  return { ...state, run: (act) => void (state.busy || run(act)) };
}
