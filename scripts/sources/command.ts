/** Sample source for the `command` driver: a custom store with its own backup commands (see ledger.ts). */
import { mkdir, readdir, readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { run } from '../../src/util/process/run.ts'
import type { OpenSample } from './sample.ts'

const LEDGER = fileURLToPath(new URL('./ledger.ts', import.meta.url))
export const TOKEN = 'ledger-token-3141592653'

/** Returns the command line that runs a subcommand (`verb`) of ledger.ts on the sample store in `root`. */
export const ledgerCommandLine = (verb: string, root: string): string[] => [process.execPath, LEDGER, verb, root]

/** Returns the `commands` section of the source in holdfast.yaml. */
export const ledgerCommands = (root: string): Record<string, string[]> =>
  Object.fromEntries(
    ['check', 'backup', 'restore', 'verify', 'counts', 'fingerprint', 'cleanup'].map((verb) => [
      verb,
      ledgerCommandLine(verb, root),
    ]),
  )

export async function runLedger(verb: string, root: string): Promise<void> {
  const [program = '', ...args] = ledgerCommandLine(verb, root)
  await run({ program, args, env: { LEDGER_WORD: TOKEN, HOLDFAST_TARGET: 'source' } })
}

/** Returns all entries of the sample store in `root` as text, for comparison before and after a restore. */
export async function ledgerContents(root: string): Promise<string> {
  const names = await readdir(join(root, 'entries')).catch(() => [] as string[])
  return (await Promise.all(names.sort().map((name) => readFile(join(root, 'entries', name), 'utf8')))).join('\n')
}

export const openCommand: OpenSample = async (dir) => {
  const root = join(dir, 'ledger')
  await mkdir(root)
  await runLedger('init', root)
  return {
    driver: 'command',
    config: { commands: ledgerCommands(root), env: { LEDGER_WORD: '${env:LEDGER_WORD}' }, timeout: '10m' },
    env: { LEDGER_WORD: TOKEN },
    contents: () => ledgerContents(root),
    change: () => runLedger('add', root),
    // Recreate the empty directory, as an application would after losing its store.
    async destroy() {
      await runLedger('lose', root)
      await mkdir(join(root, 'entries'))
    },
    leftovers: async () => (await readdir(root)).filter((name) => !['entries', 'id', 'token'].includes(name)),
    close: async () => {},
  }
}
