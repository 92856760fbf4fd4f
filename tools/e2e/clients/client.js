// npm's etcd3, as ../etcd_clients.py describes it.
const { once } = require("node:events");
const { setTimeout: sleep } = require("node:timers/promises");
const { Etcd3, EtcdLockFailedError, isRecoverableError } = require("etcd3");

const TTL_S = 10;
const [job, key, ...hosts] = process.argv.slice(2);
const client = new Etcd3({ hosts });

// This library's locks don't wait.
async function lock() {
  for (;;) {
    try {
      const held = await client.lock(key).ttl(TTL_S).acquire();
      return () => held.release();
    } catch (error) {
      if (!(error instanceof EtcdLockFailedError || isRecoverableError(error))) throw error;
      await sleep(500);
    }
  }
}

async function election() {
  const campaign = client.election(key, TTL_S).campaign("candidate");
  await once(campaign, "elected");
  return () => campaign.resign();
}

async function main() {
  if (job === "watch") {
    const watcher = await client.watch().key(key).create();
    watcher.on("put", (item) => console.log(`> ${item.value}`));
    console.log("> ready");
    return;
  }
  console.log("> ready");
  const release = await { lock, election }[job]();
  console.log("> acquired");
  await once(process.stdin.resume(), "end");
  await release();
  console.log("> released");
  process.exit();
}

main();
