import { type ReactNode, useEffect, useRef } from "react";

/**
 * The browser's own modal dialog: it keeps the focus and closes on Escape, without styles of its
 * own in the page. Mounted while open.
 */
export function Dialog({
  label,
  isWide = false,
  onClose,
  children,
}: {
  label: string;
  isWide?: boolean;
  onClose: () => void;
  children: ReactNode;
}) {
  const dialog = useRef<HTMLDialogElement>(null);
  const isPressedBeside = useRef(false);
  useEffect(() => {
    const element = dialog.current;
    element?.showModal();
    // Focus the first field, so that the user can type at once.
    element?.querySelector<HTMLElement>("input, textarea")?.focus();
    return () => element?.close();
  }, []);
  return (
    // biome-ignore lint/a11y/useKeyWithClickEvents: Escape closes it already
    <dialog
      ref={dialog}
      aria-label={label}
      onClose={onClose}
      // Selecting text and releasing the button outside the dialog also fires a click there.
      onMouseDown={(event) => {
        isPressedBeside.current = event.target === dialog.current;
      }}
      onClick={(event) => {
        if (event.target === dialog.current && isPressedBeside.current) onClose();
      }}
      className={`mx-auto mt-[12vh] ${isWide ? "w-[min(56rem,calc(100vw-2rem))]" : "w-[min(36rem,calc(100vw-2rem))]"} rounded-xl border border-line bg-surface p-0 text-ink shadow-2xl backdrop:bg-black/50`}
    >
      {children}
    </dialog>
  );
}
