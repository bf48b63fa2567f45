/** Edits the configuration files of a PostgreSQL server on this host, and makes the server read them again. */
import { readFile } from 'node:fs/promises'
import { sendSignal } from '../../util/process/procfs.ts'
import { run } from '../../util/process/run.ts'
import { findRunningInstance, resolvePostgresUser } from '../instance/isolated-instance.ts'

// The size check rejects input that was cut short by the death of the worker.
const REPLACE_SCRIPT = `file=$(readlink -f -- "$1") && new="$file.holdfast-$$" && trap 'rm -f -- "$new"' EXIT &&
cp -p -- "$file" "$new" && cat >"$new" && [ "$(wc -c <"$new")" -eq "$2" ] && sync -- "$new" && mv -f -- "$new" "$file" && sync -- "\${file%/*}"`

/**
 * Replaces a configuration file atomically, and keeps its mode. Writes as the PostgreSQL user, because that user
 * controls the path.
 *
 * @param edit - Receives and returns the content as Latin-1, which preserves the bytes of any encoding.
 * @throws PROCESS_FAILED if the PostgreSQL user cannot write to the file's directory.
 */
export async function editConfigFile(
  path: string,
  osUser: string | undefined,
  edit: (text: string) => string,
): Promise<void> {
  const before = await readFile(path, 'latin1')
  const after = edit(before)
  if (after === before) return
  const stdin = Buffer.from(after, 'latin1')
  const args = ['-c', REPLACE_SCRIPT, 'holdfast-edit', path, String(stdin.length)]
  await run({ program: 'sh', args, stdin, cwd: '/', user: resolvePostgresUser(osUser) })
}

/** Tells the server in `dataDir` to reload its configuration files, if it is running. Does not wait for the reload. */
export async function reloadConfigFiles(dataDir: string): Promise<void> {
  const running = await findRunningInstance(dataDir)
  if (running) sendSignal(running.pid, 'SIGHUP')
}
