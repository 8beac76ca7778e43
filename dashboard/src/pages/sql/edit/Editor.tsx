// The SQL editor, loaded on demand. It lives in a shadow tree, where scripts may create styles;
// elsewhere the content security policy forbids that.
import {
  acceptCompletion,
  autocompletion,
  type CompletionContext,
  closeCompletion,
  completionKeymap,
  ifNotIn,
} from "@codemirror/autocomplete";
import { defaultKeymap, history, historyKeymap } from "@codemirror/commands";
import { SQLDialect, sql } from "@codemirror/lang-sql";
import { bracketMatching, HighlightStyle, syntaxHighlighting } from "@codemirror/language";
import { Compartment, Prec } from "@codemirror/state";
import { Decoration, EditorView, keymap, lineNumbers, placeholder } from "@codemirror/view";
import { tags } from "@lezer/highlight";
import { useEffect, useRef } from "react";
import type { Place, SqlSchema } from "../../../api/sql";

interface EditorProps {
  /** The initial text; passing a new object replaces the editor's contents. */
  opened: { text: string };
  schema: SqlSchema | undefined;
  /** Where the last answer found an error in this very text. */
  wrongAt: Place | null;
  onChange: (text: string) => void;
  /** Gets the text, because the page may not have rendered the last change yet. */
  onRun: (text: string) => void;
}

const LOOK = EditorView.theme({
  "&": { fontSize: "13px", color: "var(--ink)", maxHeight: "45vh", minHeight: "8rem" },
  "&.cm-focused": { outline: "none" },
  ".cm-scroller": {
    fontFamily: "ui-monospace, 'SF Mono', 'JetBrains Mono', Menlo, Consolas, monospace",
  },
  ".cm-content": { caretColor: "var(--ink)" },
  ".cm-gutters": { backgroundColor: "transparent", color: "var(--muted)", border: "none" },
  ".cm-placeholder": { color: "var(--muted)" },
  ".cm-wrong": { textDecoration: "underline wavy var(--bad)", textUnderlineOffset: "3px" },
  "&.cm-focused .cm-matchingBracket": { backgroundColor: "var(--raised)" },
  ".cm-tooltip": {
    backgroundColor: "var(--surface)",
    color: "var(--ink)",
    border: "1px solid var(--line)",
    borderRadius: "6px",
  },
  ".cm-tooltip.cm-tooltip-autocomplete > ul > li[aria-selected]": {
    backgroundColor: "var(--accent)",
    color: "var(--accent-ink)",
  },
  ".cm-completionDetail": { color: "inherit", opacity: "0.8" },
});
const COLORS = HighlightStyle.define([
  { tag: tags.keyword, color: "var(--accent)" },
  { tag: [tags.string, tags.special(tags.string)], color: "var(--good)" },
  { tag: [tags.number, tags.bool, tags.null], color: "var(--warn)" },
  { tag: tags.comment, color: "var(--muted)" },
]);

/** The words to complete and highlight. PostgreSQL's own list has hundreds that no query needs. */
const DIALECT = SQLDialect.define({
  keywords:
    "all and as asc between by case cast cross desc distinct else end except exists explain false filter from full group having ilike in inner intersect interval is join left like limit not null offset on or order over partition right select then true union using when where with",
  types: "bigint boolean date double integer precision text timestamp",
  doubleDollarQuotedStrings: true,
  operatorChars: "+-*/<>=~!@#%^&|`?",
  specialVar: "$",
});

const isOfWord = /[\w$]*$/;

/**
 * Completes functions, and the columns of the tables named in the text (or of all tables). The
 * language support already handles tables, keywords and names after a `.`.
 */
function offer(schema: SqlSchema) {
  return (context: CompletionContext) => {
    const word = context.matchBefore(isOfWord);
    if (!context.explicit && (!word || word.from === word.to)) return null;
    if (word && word.from > 0 && context.state.sliceDoc(word.from - 1, word.from) === ".") {
      return null;
    }
    const text = context.state.doc.toString().toLowerCase();
    const named = schema.tables.filter(({ name }) => text.includes(name.toLowerCase()));
    const columns = (named.length ? named : schema.tables).flatMap((table) => table.columns);
    const known = new Map(columns.map((column) => [column.name, column]));
    return {
      from: word?.from ?? context.pos,
      validFor: /^\w*$/,
      options: [
        ...[...known.values()].map(({ name, type, about }) => ({
          label: name,
          // A reserved word has to be quoted, too.
          apply: /^[a-z_]\w*$/.test(name) && name !== "user" ? name : `"${name}"`,
          detail: type,
          type: "property",
          boost: 1,
          ...(about ? { info: about } : {}),
        })),
        ...schema.functions.map(({ name, signature, about }) => ({
          label: name,
          apply: `${name}(`,
          type: "function",
          ...(signature ? { detail: signature.slice(name.length) } : {}),
          ...(about ? { info: about } : {}),
        })),
      ],
    };
  };
}

function language(schema: SqlSchema | undefined) {
  const tables = (schema?.tables ?? []).map(({ name, about, columns }) => [
    name,
    {
      self: { label: name, type: "class", ...(about ? { info: about } : {}) },
      children: columns.map((column) => ({
        label: column.name,
        detail: column.type,
        type: "property",
      })),
    },
  ]);
  const known = sql({ dialect: DIALECT, schema: Object.fromEntries(tables) });
  if (!schema) return known;
  const autocomplete = ifNotIn(["String", "LineComment", "BlockComment", "."], offer(schema));
  return [known, DIALECT.language.data.of({ autocomplete })];
}

/** Underlines the word at the given position. */
function underlined(place: Place | null) {
  return EditorView.decorations.of((view) => {
    const { doc } = view.state;
    if (!place || place.line < 1 || place.line > doc.lines) return Decoration.none;
    const line = doc.line(place.line);
    const from = Math.min(line.from + Math.max(0, place.column - 1), line.to);
    const word = /^[\w$]+|^./.exec(doc.sliceString(from, line.to))?.[0] ?? "";
    return word
      ? Decoration.set(Decoration.mark({ class: "cm-wrong" }).range(from, from + word.length))
      : Decoration.none;
  });
}

/**
 * Handles typing over a selection. The browser would keep the old text's colour as an inline style,
 * which the content security policy forbids.
 */
const typedOver = EditorView.domEventHandlers({
  beforeinput(event, view) {
    if (event.inputType !== "insertText" || !event.data || view.state.selection.main.empty)
      return false;
    event.preventDefault();
    view.dispatch(view.state.replaceSelection(event.data), { userEvent: "input.type" });
    return true;
  },
});

export default function Editor({ opened, schema, wrongAt, onChange, onRun }: EditorProps) {
  const host = useRef<HTMLDivElement>(null);
  const view = useRef<EditorView | null>(null);
  const parts = useRef({ language: new Compartment(), wrong: new Compartment() });
  const latest = useRef({ opened, schema, wrongAt, onChange, onRun });
  latest.current = { opened, schema, wrongAt, onChange, onRun };

  useEffect(() => {
    const element = host.current;
    if (!element) return;
    const root = element.shadowRoot ?? element.attachShadow({ mode: "open" });
    const run = (editor: EditorView) => {
      closeCompletion(editor);
      latest.current.onRun(editor.state.doc.toString());
      return true;
    };
    const made = new EditorView({
      doc: latest.current.opened.text,
      root,
      parent: root,
      extensions: [
        Prec.highest(keymap.of([{ key: "Mod-Enter", run }])),
        // Without a list to choose from, Tab leads on to the next field, as everywhere.
        keymap.of([
          { key: "Tab", run: acceptCompletion },
          ...completionKeymap,
          ...historyKeymap,
          ...defaultKeymap,
        ]),
        lineNumbers(),
        history(),
        bracketMatching(),
        autocompletion({ icons: false }),
        placeholder("select …"),
        EditorView.lineWrapping,
        EditorView.contentAttributes.of({ "aria-label": "SQL" }),
        typedOver,
        LOOK,
        syntaxHighlighting(COLORS),
        parts.current.language.of(language(latest.current.schema)),
        parts.current.wrong.of(underlined(latest.current.wrongAt)),
        EditorView.updateListener.of((update) => {
          if (update.docChanged) latest.current.onChange(update.state.doc.toString());
        }),
      ],
    });
    view.current = made;
    made.focus();
    return () => {
      view.current = null;
      made.destroy();
    };
  }, []);

  useEffect(() => {
    view.current?.dispatch({ effects: parts.current.language.reconfigure(language(schema)) });
  }, [schema]);
  useEffect(() => {
    view.current?.dispatch({ effects: parts.current.wrong.reconfigure(underlined(wrongAt)) });
  }, [wrongAt]);
  useEffect(() => {
    const { doc } = view.current?.state ?? {};
    const { text } = opened;
    if (!doc || doc.toString() === text) return;
    view.current?.dispatch({
      changes: { from: 0, to: doc.length, insert: text },
      selection: { anchor: text.length },
    });
  }, [opened]);

  return <div ref={host} data-testid="editor" />;
}
