// Tests the packages in sdk/ as users get them: runs the examples in a browser and in Node, against
// a node that is sometimes down.
import { execFileSync, spawn } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { createServer, type Server } from "node:http";
import type { AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { gzipSync } from "node:zlib";
import type { Page } from "@playwright/test";
import { build } from "vite";
import { test as base, complaints, expect, TestNode } from "../fixtures/node";

const SDK = resolve(import.meta.dirname, "../../../sdk");
const SCRIPT_BYTES_MAX = 3_000;

/** A separate website, and a node that allows its pages to read. */
class Site {
  readonly #pages = new Map<string, [type: string, body: string]>();
  readonly #server: Server;
  private constructor(
    readonly url: string,
    readonly node: TestNode,
    server: Server,
  ) {
    this.#server = server;
    server.on("request", (request, response) => {
      const [type, body] = this.#pages.get(request.url ?? "") ?? [
        "text/html",
        "<title>Another page</title>",
      ];
      response.setHeader("content-type", type).end(body);
    });
  }

  static async open(): Promise<Site> {
    const server = createServer();
    await new Promise<void>((done) => server.listen(0, "127.0.0.1", done));
    const url = `http://localhost:${(server.address() as AddressInfo).port}`;
    return new Site(url, await TestNode.started(["--set", `http.cors_origins=["${url}"]`]), server);
  }

  async close(): Promise<void> {
    this.#server.close();
    this.#server.closeAllConnections();
    await this.node.remove();
  }

  /** Serves an example, which refers to a node at the default address. */
  serve(path: string, type: string, body: string): void {
    this.#pages.set(path, [type, body.replaceAll("http://127.0.0.1:7070", this.node.url)]);
  }

  /** Returns how many events with this name the node has counted, and from how many users. */
  async counted(event: string, range = "1h"): Promise<[number, number]> {
    const answer = await (
      await fetch(
        `${this.node.url}/v1/query?metric=*&filter=event:${event}&agg=count,users&range=${range}`,
      )
    ).json();
    return [answer.data[0].values.count, answer.data[0].values.users];
  }
}

const test = base.extend<object, { site: Site }>({
  site: [
    // biome-ignore lint/correctness/noEmptyPattern: Playwright reads the fixtures used from here
    async ({}, use) => {
      const site = await Site.open();
      site.serve(
        "/",
        "text/html",
        readFileSync(join(SDK, "typescript/examples/page.html"), "utf8"),
      );
      await use(site);
      await site.close();
    },
    { scope: "worker" },
  ],
});

/** The page's own client, without the example's button. */
const track = (page: Page, event: string) =>
  page.evaluate(
    (name) => (window as unknown as { tallymesh: unknown[] }).tallymesh.push([name, {}]),
    event,
  );
const isReady = (page: Page) =>
  page.waitForFunction(() => "track" in (window as { tallymesh?: object }).tallymesh!);

test("the script is small, and any page may load and keep it", async ({ site }) => {
  const response = await fetch(`${site.node.url}/sdk/tallymesh.js`);
  expect(response.headers.get("access-control-allow-origin")).toBe("*");
  expect(response.headers.get("cache-control")).toContain("max-age=3600");
  expect(gzipSync(await response.arrayBuffer(), { level: 9 }).length).toBeLessThan(
    SCRIPT_BYTES_MAX,
  );
});

test("a web page counts itself and its sales, and shows them as they come", async ({
  page,
  site,
}) => {
  const wrong = complaints(page);
  await page.goto(site.url);
  await expect.poll(() => site.counted("page_view")).toEqual([1, 1]);
  await page.click("#buy");
  await expect(page.locator("#sold")).toHaveText("1");
  await page.click("#buy");
  await expect(page.locator("#sold")).toHaveText("2");
  // Leave the page before the one-second batching delay ends.
  await page.click("#buy");
  await page.goto(`${site.url}/thanks`);
  await expect.poll(() => site.counted("purchase")).toEqual([3, 1]);
  expect(wrong).toEqual([]);
});

test("a page that is shown from the browser's memory, or by pushState, is a page view; one that loads unseen is none", async ({
  page,
  site,
}) => {
  site.serve(
    "/views",
    "text/html",
    `<script src="http://127.0.0.1:7070/sdk/tallymesh.js" data-source="views"></script>`,
  );
  await page.goto(`${site.url}/views`);
  await page.evaluate(() => {
    history.pushState({}, "", "/views/two");
    history.replaceState({}, "", "/views/two?tab=1");
    history.pushState({}, "", "/views/two?tab=2");
    dispatchEvent(new PageTransitionEvent("pageshow", { persisted: true }));
  });
  const views = async () => {
    const path = "/v1/query?metric=page_view&filter=source:views&range=1h";
    return (await (await fetch(site.node.url + path)).json()).data?.[0].values.count;
  };
  await expect.poll(views).toBe(3);
});

test("every kind of router is counted, without what follows the page in its address", async ({
  page,
  site,
}) => {
  site.serve(
    "/routes",
    "text/html",
    `<h1 id="tallymesh">Us</h1>
     <script src="http://127.0.0.1:7070/sdk/tallymesh.js" data-source="routes"></script>`,
  );
  await page.goto(`${site.url}/routes`);
  await page.evaluate(`(async () => {
    history.replaceState({}, "", "/home");
    history.pushState({}, "", "/home#/reset?token=secret");
    history.pushState({}, "", "/home#/reset?token=other");
    navigation.addEventListener("navigate", (event) => event.intercept());
    await navigation.navigate("/shop").finished;
  })()`);
  const views = async () => {
    const path = "/v1/events?metric=page_view&filter=source:routes";
    const text = await (await fetch(site.node.url + path)).text();
    return [...text.matchAll(/"page":"(.*?)"/g)].map((found) => found[1]).sort();
  };
  await expect.poll(views).toEqual(["/home", "/home#/reset", "/routes", "/shop"]);
});

test("a visitor and their session end with their user, and only then", async ({ page, site }) => {
  await page.goto(site.url);
  await isReady(page);
  const visits = await page.evaluate<[string | null, string][]>(`
    [undefined, null, "ada", "ada", undefined, "bob", null].map((user) => {
      tallymesh.identify(user);
      tallymesh.track("visited");
      return ["user", "visitor"].map((name) => localStorage.getItem("tallymesh." + name));
    })`);
  const visitors = [...new Set(visits.map(([, visitor]) => visitor))];
  expect(visits.map(([user]) => user)).toEqual([null, null, "ada", "ada", "ada", "bob", null]);
  expect(visits.map(([, visitor]) => visitors.indexOf(visitor))).toEqual([0, 0, 0, 0, 0, 1, 2]);
});

test("what happens while no node answers is counted at the next visit, once", async ({
  context,
  site,
}) => {
  const first = await context.newPage();
  await first.goto(site.url);
  await isReady(first);
  await site.node.kill();
  await track(first, "offline");
  // Wait for a failed attempt to send.
  await first.waitForEvent("requestfailed");
  await first.close();
  await site.node.start();
  const second = await context.newPage();
  await second.goto(site.url);
  await expect.poll(() => site.counted("offline")).toEqual([1, 1]);
  expect(
    await second.evaluate(() =>
      Object.keys(localStorage).filter((key) => key.startsWith("tallymesh.q")),
    ),
  ).toEqual([]);
});

test("neither a wrong clock nor blocked storage loses an event or moves it to another day", async ({
  page,
  site,
}) => {
  await page.clock.setFixedTime(Date.now() + 86_400_000);
  await page.addInitScript(() => {
    Object.defineProperty(window, "localStorage", {
      get: () => {
        throw new DOMException("denied", "SecurityError");
      },
    });
  });
  await page.goto(site.url);
  await isReady(page);
  await track(page, "odd_browser");
  await expect.poll(() => site.counted("odd_browser", "5m")).toEqual([1, 1]);
});

test("a browser that lets no request outlive its page sends beacons", async ({ page, site }) => {
  await page.addInitScript(() => {
    delete (Request.prototype as { keepalive?: boolean }).keepalive;
  });
  await page.goto(site.url);
  await isReady(page);
  await track(page, "last_word");
  await page.goto(`${site.url}/thanks`);
  await expect.poll(() => site.counted("last_word")).toEqual([1, 1]);
});

/** Builds a program of the React package, and serves it as the page `/chart`. */
async function serveReact(site: Site, entry: string): Promise<void> {
  const directory = mkdtempSync(join(tmpdir(), "tallymesh-chart-"));
  try {
    await build({
      configFile: false,
      logLevel: "error",
      root: join(SDK, "react"),
      resolve: {
        alias: {
          "@tallymesh/client/read": join(SDK, "typescript/src/read/index.ts"),
          "@tallymesh/react": join(SDK, "react/src/index.ts"),
        },
      },
      define: { "process.env.NODE_ENV": '"development"' },
      build: {
        outDir: directory,
        lib: { entry, formats: ["es"], fileName: () => "chart.js" },
      },
    });
    site.serve("/chart.js", "text/javascript", readFileSync(join(directory, "chart.js"), "utf8"));
  } finally {
    rmSync(directory, { recursive: true, force: true });
  }
  site.serve(
    "/chart",
    "text/html",
    `<div id="root"></div><script type="module" src="/chart.js"></script>`,
  );
}

test("a new reader shows nothing of the last one, and is kept up to date", async ({
  page,
  site,
}) => {
  await serveReact(site, "test/signIn.ts");
  const order = (id: string) => site.node.send([{ event: "order", event_id: id } as never]);
  await order("a");
  await page.goto(`${site.url}/chart`);
  await expect(page.locator("output")).toHaveText("none 1");
  await page.getByRole("button").click();
  await expect(page.locator("output")).toHaveText("none 1 none 1");
  await order("b");
  await expect(page.locator("output")).toHaveText("none 1 none 1 2");
});

test("a React chart moves by itself over one connection, and asks anew when its question changes", async ({
  page,
  site,
}) => {
  await serveReact(site, "examples/chart.tsx");
  await page.addInitScript(() => {
    const Native = EventSource;
    const open = new Set<EventSource>();
    Object.assign(window, {
      open: () => [...open].filter((stream) => stream.readyState !== 2).length,
    });
    window.EventSource = class extends Native {
      constructor(url: string | URL, init?: EventSourceInit) {
        super(url, init);
        open.add(this);
      }
    };
  });
  const signUp = (id: string, timestamp = Date.now()) =>
    site.node.send([{ event: "signup_started", event_id: id, timestamp } as never]);
  await signUp("a");
  await signUp("old", Date.now() - 3 * 86_400_000);
  await page.goto(`${site.url}/chart`);
  await expect(page.locator("figcaption")).toHaveText("1 sign-ups in 24h");
  // React mounts everything twice here, to reveal missing cleanup.
  await expect.poll(() => page.evaluate("open()")).toBe(1);
  await signUp("b");
  await expect(page.locator("figcaption")).toHaveText("2 sign-ups in 24h");
  await page.getByRole("button").click();
  await expect(page.locator("figcaption")).toHaveText("3 sign-ups in 7d");
  await signUp("c");
  await expect(page.locator("figcaption")).toHaveText("4 sign-ups in 7d");
  expect(await page.evaluate("open()")).toBe(1);
});

test.describe("installed from their archives", () => {
  let directory = "";
  const run = (file: string, args: string[], cwd = directory) =>
    execFileSync(file, args, { cwd, encoding: "utf8" });

  test.beforeAll(() => {
    directory = mkdtempSync(join(tmpdir(), "tallymesh-packed-"));
    writeFileSync(join(directory, "package.json"), '{ "type": "module" }');
    const pack = (name: string, ...more: string[]) =>
      run("npm", ["pack", "--silent", "--pack-destination", directory, ...more], join(SDK, name))
        .trim()
        .split("\n")
        .at(-1) ?? "";
    // Packing the first package builds both.
    const archives = [pack("typescript"), pack("react", "--ignore-scripts")].map(
      (name) => `./${name}`,
    );
    run("npm", [
      "install",
      "--silent",
      "--offline",
      "--no-audit",
      "--no-fund",
      "--legacy-peer-deps",
      archives[0] ?? "",
    ]);
    // Its other dependencies are linked from the dashboard's `node_modules`.
    run("tar", ["-xzf", archives[1] ?? ""]);
    run("mv", ["package", "node_modules/@tallymesh/react"]);
    for (const name of ["react", "react-dom", "@tanstack"]) {
      symlinkSync(
        resolve(import.meta.dirname, "../../node_modules", name),
        join(directory, "node_modules", name),
      );
    }
  });
  test.afterAll(() => rmSync(directory, { recursive: true, force: true }));

  test("a Node service loses nothing while its node is killed, nor when it is stopped itself", async ({
    site,
  }) => {
    writeFileSync(
      join(directory, "service.js"),
      readFileSync(join(SDK, "typescript/examples/service.js")),
    );
    const env = { ...process.env, TALLYMESH_URL: site.node.url, PORT: "0" };
    const service = spawn(process.execPath, ["service.js"], {
      cwd: directory,
      env,
      stdio: ["ignore", "pipe", "ignore"],
    });
    const ended = new Promise<number | null>((done) => service.once("exit", done));
    const url = String(await new Promise((done) => service.stdout.once("data", done))).trim();
    const visit = async (user: number) =>
      (await fetch(url, { headers: { "x-user": `u${user}` } })).text();
    for (let user = 0; user < 20; user++) await visit(user);
    await expect.poll(() => site.counted("request_served")).toEqual([20, 20]);
    await site.node.kill();
    for (let user = 20; user < 30; user++) await visit(user);
    await site.node.start();
    for (let user = 30; user < 40; user++) await visit(user);
    service.kill("SIGTERM");
    expect(await ended).toBe(0);
    expect(await site.counted("request_served")).toEqual([40, 40]);
  });

  test("a program that just ends has its events counted, and one that is cut off says what it lost", async ({
    site,
  }) => {
    const program = (end: string) =>
      `import { tallymesh } from "@tallymesh/client";
       const tally = tallymesh({ url: "${site.node.url}" });
       tally.identify("ada");
       for (let i = 0; i < 3; i++) tally.track("${end ? "cut_off" : "ran_through"}");
       ${end}`;
    const began = performance.now();
    run(process.execPath, ["--input-type=module", "--eval", program("")]);
    expect(await site.counted("ran_through")).toEqual([3, 1]);
    expect(performance.now() - began).toBeLessThan(5_000);
    const cut = spawn(
      process.execPath,
      ["--input-type=module", "--eval", program("process.exit()")],
      {
        cwd: directory,
      },
    );
    expect(String(await new Promise((done) => cut.stderr.once("data", done)))).toContain(
      "3 events were not sent",
    );
  });

  test("React components render on a server", () => {
    const page = `import { createElement } from "react";
      import { renderToString } from "react-dom/server";
      import { useLive } from "@tallymesh/react";
      const Count = () => createElement("p", null, useLive({ metric: "*", range: "1h" }).isLoading ? "Loading" : "?");
      console.log(renderToString(createElement(Count)));`;
    expect(run(process.execPath, ["--input-type=module", "--eval", page]).trim()).toBe(
      "<p>Loading</p>",
    );
  });
});
