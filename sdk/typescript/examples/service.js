// An example service that tracks the requests it serves. Run `node service.js`, then
// `curl localhost:3000/tickets`.
import { createServer } from "node:http";
import { tallymesh } from "@tallymesh/client";

// TALLYMESH_URL and TALLYMESH_KEY say where events go.
const tally = tallymesh({ source: "api" });

const server = createServer((request, response) => {
  const began = performance.now();
  response.end("Hello\n", () => {
    const took = performance.now() - began;
    tally.track(
      "request_served",
      { path: request.url },
      { user_id: request.headers["x-user"], value: took },
    );
  });
});
server.listen(process.env.PORT ?? 3000, () =>
  console.log(`http://localhost:${server.address().port}`),
);

// A new version is deployed: the last events go before the process does.
process.once("SIGTERM", async () => {
  server.close();
  await tally.flush();
  process.exit();
});
