import { useMutation, useQuery } from "@tanstack/react-query";
import { namedQueries, textOfNamed } from "../../../api/sql";
import { Picker } from "../../../components/Picker";

/** Lists the named queries, to use as a starting point. */
export function SavedQueries({ onOpen }: { onOpen: (text: string) => void }) {
  const named = useQuery({
    queryKey: ["named"],
    queryFn: ({ signal }) => namedQueries(signal),
    retry: false,
  });
  const open = useMutation({ mutationFn: textOfNamed, onSuccess: onOpen });
  const own = (named.data?.data ?? []).filter(({ source }) => source !== "built_in");
  if (own.length === 0) return null;
  return (
    <>
      <Picker
        label="Open"
        shown="a saved query"
        options={own.map(({ name, title }) => ({ value: name, hint: title }))}
        selected={[]}
        onToggle={(name) => open.mutate(name)}
      />
      {open.error ? (
        <span role="alert" className="text-xs text-bad">
          {open.error.message}
        </span>
      ) : null}
    </>
  );
}
