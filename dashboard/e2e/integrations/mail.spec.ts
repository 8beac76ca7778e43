// Email alerts through realistic mail servers: with implicit TLS or STARTTLS, and never through a
// server with an untrusted certificate.
import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import type { AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { SMTPServer, type SMTPServerOptions } from "smtp-server";
import { BINARY, expect, TestNode, test } from "../fixtures/node";

const HOST = "localhost";

/** Creates a certificate for this machine, along with its issuer. */
function certificate(directory: string) {
  execFileSync(BINARY, ["cluster", "certs", "--dir", directory, "--nodes", HOST], {
    stdio: "ignore",
  });
  const read = (name: string) => readFileSync(join(directory, name));
  return { cert: read(`${HOST}.pem`), key: read(`${HOST}-key.pem`) };
}

class MailServer {
  readonly mails: string[] = [];
  /** The passwords that clients have sent to this server. */
  readonly tried: string[] = [];
  readonly #server: SMTPServer;

  private constructor(options: SMTPServerOptions) {
    this.#server = new SMTPServer({
      ...options,
      onAuth: ({ username, password }, { secure }, done) => {
        this.tried.push(password ?? "");
        if (secure && username === "me" && password === "p#1") done(null, { user: "me" });
        else done(new Error("no such user"));
      },
      onData: (stream, _session, done) => {
        const parts: Buffer[] = [];
        stream.on("data", (part: Buffer) => parts.push(part));
        stream.on("end", () => {
          this.mails.push(Buffer.concat(parts).toString());
          done();
        });
      },
    });
    // A client that does not trust the certificate disconnects.
    this.#server.on("error", () => {});
  }

  static async started(options: SMTPServerOptions): Promise<MailServer> {
    const server = new MailServer(options);
    await new Promise<void>((done) => server.#server.listen(0, "127.0.0.1", done));
    return server;
  }

  address(scheme: "smtp" | "smtps", password = "p%231"): string {
    const { port } = this.#server.server.address() as AddressInfo;
    return `${scheme}://me:${password}@${HOST}:${port}`;
  }

  stop(): void {
    this.#server.close();
  }
}

test("mail goes out encrypted, to a server that proves who it is and takes the login", async () => {
  const directory = mkdtempSync(join(tmpdir(), "tallymesh-mail-"));
  const own = certificate(join(directory, "own"));
  const stranger = certificate(join(directory, "stranger"));
  const servers = {
    offers: await MailServer.started(own),
    begins: await MailServer.started({ ...own, secure: true }),
    unproven: await MailServer.started(stranger),
  };
  const trusted = { SSL_CERT_FILE: join(directory, "own", "ca.pem") };
  const node = await TestNode.started(["--set", "alerts.private_targets=true"], trusted);
  const tried = async (server: string): Promise<{ sent: boolean; failure: string | null }> => {
    const at = `${node.url}/v1/channels/mail`;
    const body = JSON.stringify({
      kind: "email",
      server,
      from: "t@a.example",
      to: ["ops@a.example"],
    });
    const saved = await fetch(at, {
      method: "PUT",
      headers: { "content-type": "application/json" },
      body,
    });
    expect(saved.ok).toBe(true);
    return (await fetch(`${at}/test`, { method: "POST" })).json();
  };
  try {
    expect(await tried(servers.offers.address("smtp"))).toEqual({ sent: true, failure: null });
    expect(await tried(servers.begins.address("smtps"))).toEqual({ sent: true, failure: null });
    for (const { mails } of [servers.offers, servers.begins]) {
      expect(mails).toHaveLength(1);
      expect(mails[0]).toContain("Subject: A test message from Tallymesh");
    }

    const refused = await tried(servers.offers.address("smtp", "secret"));
    expect(refused.failure).toContain("does not accept the user and password");
    expect(refused.failure).not.toContain("secret");

    const unproven = await tried(servers.unproven.address("smtp"));
    expect(unproven.failure).toMatch(/certificate.*SSL_CERT_FILE|SSL_CERT_FILE.*certificate/s);
    // An untrusted server never receives the password.
    expect([servers.unproven.tried, servers.unproven.mails]).toEqual([[], []]);
  } finally {
    await node.remove();
    for (const server of Object.values(servers)) server.stop();
    rmSync(directory, { recursive: true, force: true });
  }
});
