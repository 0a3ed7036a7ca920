// The keys of an agent in files, for Node.js. The Python client and the CLI use the same files.
//
// Beside a key file such as ada.pem, ada.next-KEY_ID.pem holds a key that has been offered to the world. It stays if
// its change was interrupted, because that may still be committed. ada.previous-KEY_ID.pem holds a replaced key, which
// other agents, forks and restored backups may still have.

import { builtinModule, invalidSetting } from "./credentials.js";
import { makeKey, readKey } from "./keys.js";
import { contentId, hex } from "./wire.js";

/** Return the store of the keys in a file and beside it. rekey.js describes the methods. */
export function createFileKeyStore(keyFile) {
  const [fs, paths] = ["node:fs", "node:path"].map((name) => builtinModule(name, "keyFile"));
  let path = paths.resolve(keyFile);
  const readPem = (file) => fs.readFileSync(file, "utf8");
  const sidePrefix = (stage) => `${paths.parse(path).name}.${stage}-`;
  const sidePath = (stage, { publicKey }) =>
    paths.join(paths.dirname(path), sidePrefix(stage) + contentId(publicKey).slice(0, 32) + paths.extname(path));

  async function readSideKeys(stage) {
    const isSideFile = (name) => name.startsWith(sidePrefix(stage)) && name.endsWith(paths.extname(path));
    const files = fs.readdirSync(paths.dirname(path)).filter(isSideFile);
    // A damaged file, or one that another process has just moved, must not hide the valid key in another.
    const results = await Promise.allSettled(
      files.map(async (name) => readKey(readPem(paths.join(paths.dirname(path), name)))),
    );
    return results.flatMap((result) => (result.status === "fulfilled" ? [result.value] : []));
  }

  /** Write a file atomically and durably. Unless `replace` is set, an existing file stays. */
  function write(file, pem, { replace }) {
    const temporary = paths.join(paths.dirname(file), `.${hex(crypto.getRandomValues(new Uint8Array(8)))}.tmp`);
    try {
      fs.writeFileSync(temporary, pem, { mode: 0o600, flag: "wx", flush: true });
      if (replace) fs.renameSync(temporary, file);
      else fs.linkSync(temporary, file);
    } catch (error) {
      if (error.code !== "EEXIST") throw error;
    } finally {
      fs.rmSync(temporary, { force: true });
    }
    syncDirectory();
  }

  function syncDirectory() {
    if (process.platform === "win32") return; // Windows cannot open a directory
    const descriptor = fs.openSync(paths.dirname(path), "r");
    try {
      fs.fsyncSync(descriptor);
    } finally {
      fs.closeSync(descriptor);
    }
  }

  const explainErrors = (failure, remedy, operation) => (key) =>
    operation(key).catch((error) => {
      throw invalidSetting(path, error.syscall ? `${failure} (${error.code}); ${remedy}` : error.message);
    });
  const keepWritable = "keep the key file in a directory that is writable and persistent";

  return {
    open: explainErrors("cannot read or create the key file", "check the path and its permissions", async () => {
      if (!fs.existsSync(path)) {
        fs.mkdirSync(paths.dirname(path), { recursive: true });
        write(path, (await makeKey()).pem, { replace: false }); // another process may create it at the same time
      }
      const key = await readKey(readPem(path));
      path = fs.realpathSync(path); // replacing a symbolic link would leave the old key in its target
      return key;
    }),
    list: explainErrors("cannot read the key files", "make the file and its directory readable", async () => {
      // Another process may move a next key into the file, and the file's key to a previous one. Reading them in this
      // order misses neither.
      const nextKeys = await readSideKeys("next");
      return [await readKey(readPem(path)), ...nextKeys, ...(await readSideKeys("previous"))];
    }),
    stage: explainErrors("cannot store a new key, so the key was not changed", keepWritable, async () => {
      const created = await makeKey();
      // A file that is mounted into a container cannot be replaced, and the files beside it would vanish with the
      // container. Unlike writing the key again, linking it detects that without a race with another process.
      const probe = `${sidePath("next", created)}.tmp`;
      fs.linkSync(path, probe);
      fs.rmSync(probe);
      write(sidePath("next", created), created.pem, { replace: true });
      return created;
    }),
    promote: explainErrors("cannot be replaced by the valid key, which is beside it", keepWritable, async (key) => {
      const next = sidePath("next", key);
      if (!fs.existsSync(next)) return;
      const oldPem = readPem(path);
      const oldKey = await readKey(oldPem);
      if (!fs.existsSync(next)) return; // another process has just moved it
      write(sidePath("previous", oldKey), oldPem, { replace: true });
      try {
        fs.renameSync(next, path);
      } catch (error) {
        if (error.code !== "ENOENT") throw error;
      }
      syncDirectory();
    }),
  };
}
