// Requests and watches that survive the failure of a node. See docs/guide/integrations.md.

const nodes = ["http://127.0.0.1:8001", "http://127.0.0.1:8002", "http://127.0.0.1:8003"];
let current = 0;

async function switchFrom(node: string): Promise<void> {
  if (node === nodes[current]) current = (current + 1) % nodes.length;
  await new Promise((resolve) => setTimeout(resolve, 100));
}

const clientId = crypto.randomUUID().replaceAll("-", "");
const pending = new Set<number>(); // the unfinished writes, oldest first
let lastSeq = 0;

const UNIT_MS: Record<string, number> = { ms: 1, s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 };

// Converts a duration such as "30s". An invalid one is 0, and the node refuses it.
function toMs(duration: string | null): number {
  const [, number = 0, unit = "s"] = duration?.match(/^(\d+(?:\.\d+)?)(ms|s|m|h|d)?$/) ?? [];
  return Math.ceil(Number(number) * UNIT_MS[unit]);
}

export async function send(request: Request): Promise<Response> {
  const { pathname, search, searchParams } = new URL(request.url);
  const waitMs = toMs(searchParams.get("wait")) + toMs(searchParams.get("timeout"));
  // After 5 minutes, the fetch of Node.js gives up, and a write is no longer safe to retry.
  if (waitMs > 240_000) throw new RangeError("nothing was sent: wait for at most 4m, and then ask again");
  const { method, headers } = request;
  const body = request.body && (await request.arrayBuffer());
  const seq = method === "GET" || method === "HEAD" ? 0 : ++lastSeq;
  if (seq) {
    const [low] = pending.add(seq);
    if (!headers.has("Idempotency-Key")) headers.set("Idempotency-Key", `client:${clientId}:${seq}:${low}`);
  }
  let cause: unknown;
  try {
    for (let deadline = Infinity; Date.now() < deadline; ) {
      const node = nodes[current];
      try {
        const signal = AbortSignal.timeout(waitMs + 10_000);
        const response = await fetch(node + pathname + search, { method, headers, body, signal });
        cause = await response.clone().text(); // the connection can break during the body, too
        if (![502, 503, 504].includes(response.status)) return response;
      } catch (error) {
        cause = error;
      }
      deadline = Math.min(deadline, Date.now() + 30_000); // from the first failure
      await switchFrom(node);
    }
  } finally {
    pending.delete(seq);
  }
  throw new Error("no node has answered: a write may or may not have been applied", { cause });
}

type Change = { event: "put" | "delete"; revision: number; key?: string; value?: string };

export async function* watch(prefix: string, afterRevision: number): AsyncGenerator<Change> {
  let lastId = String(afterRevision);
  while (true) {
    const node = nodes[current];
    for await (const line of readLines(`${node}/v1/watch?prefix=${encodeURIComponent(prefix)}`, lastId)) {
      const event = JSON.parse(line);
      if (event.event === "compacted") throw new Error("changes are lost: read the keys again");
      lastId = String(event.id ?? lastId);
      if (event.event === "put" || event.event === "delete") yield event;
    }
    await switchFrom(node);
  }
}

// Ends if the node fails, or is silent for longer than its progress events allow.
async function* readLines(url: string, lastId: string): AsyncGenerator<string> {
  const connection = new AbortController();
  const abortIfSilent = <T,>(step: Promise<T>) => {
    const timer = setTimeout(() => connection.abort(), 40_000);
    return step.catch(() => undefined).finally(() => clearTimeout(timer));
  };
  try {
    const headers = { Accept: "application/x-ndjson", "Last-Event-ID": lastId };
    const response = await abortIfSilent(fetch(url, { headers, signal: connection.signal }));
    if (!response?.body || response.status === 429 || response.status >= 500) return;
    if (!response.ok) throw new Error(await response.text());
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = "", chunk; (chunk = await abortIfSilent(reader.read())) && !chunk.done; ) {
      const lines = (rest + chunk.value).split("\n");
      rest = lines.pop()!;
      yield* lines.filter(Boolean);
    }
  } finally {
    connection.abort();
  }
}
