// A modal dialog. The browser traps the focus in it and closes it on Escape.

import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef } from "preact/hooks";

export function Dialog({
  title,
  onClose,
  closesOnBackdrop,
  children,
}: {
  title: string;
  onClose: () => void;
  closesOnBackdrop?: boolean;
  children: ComponentChildren;
}) {
  const dialog = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    const [element, opener] = [dialog.current, document.activeElement as HTMLElement | null];
    element?.showModal();
    // Typing replaces a suggested value. Otherwise the browser would put the new text before it.
    if (document.activeElement instanceof HTMLInputElement) document.activeElement.select();
    return () => {
      element?.close();
      opener?.focus();
    };
  }, []);
  const onClick = ({ target, offsetX: x, offsetY: y }: MouseEvent) => {
    const { offsetWidth = 0, offsetHeight = 0 } = dialog.current ?? {};
    if (closesOnBackdrop && target === dialog.current && (x < 0 || y < 0 || x > offsetWidth || y > offsetHeight))
      onClose();
  };
  return (
    <dialog
      ref={dialog}
      aria-label={title}
      onCancel={(event) => event.target === dialog.current && onClose()}
      onClick={onClick}
    >
      <h2>{title}</h2>
      {children}
    </dialog>
  );
}
