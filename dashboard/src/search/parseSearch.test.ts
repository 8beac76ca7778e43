import { defaultStringifySearch } from "@tanstack/react-router";
import { expect, it } from "vitest";
import { parseSearch } from "./parseSearch";

it.each(["1234567890123456789", "1e3", "true", "1.50", "null", "007", "[1]"])(
  "the id %s is read as it was written",
  (user) => {
    const search = { events: true, top: 5, user, search: user };
    expect(parseSearch(`?events=true&top=5&user=${user}&search=${user}`)).toEqual(search);
    expect(parseSearch(defaultStringifySearch(search))).toEqual(search);
  },
);
