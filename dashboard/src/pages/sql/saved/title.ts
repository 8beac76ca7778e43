// Reads and sets the title of a SQL query. As in the files of named queries, the title is a
// comment: `-- title: Sign-ups by hour`.
const TITLE = /^[ \t]*--[ \t]*title[ \t]*:[ \t]*(.*?)[ \t]*$/im;

export const titleIn = (text: string): string => TITLE.exec(text)?.[1] ?? "";

export function titled(text: string, title: string): string {
  const line = `-- title: ${title.replace(/\s+/g, " ").trim()}`;
  return TITLE.test(text) ? text.replace(TITLE, () => line) : `${line}\n${text}`;
}
