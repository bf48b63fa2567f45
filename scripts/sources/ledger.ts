/**
 * A small custom store for the `command` driver sample. Each entry is a file that contains the digest of the previous
 * entry.
 *
 * Usage: `ledger <verb> <folder>`, with the token in `LEDGER_WORD`. The driver passes its parameters in environment
 * variables.
 */
import { createHash, randomUUID } from 'node:crypto'
import { existsSync, mkdirSync, readdirSync, readFileSync, renameSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'

interface Entry {
  number: number
  amount: number
  previous: string
}

const { HOLDFAST_DIR: scratch = '', HOLDFAST_TARGET: target, LEDGER_WORD: token } = process.env
const [verb = '', root = ''] = process.argv.slice(2)
const liveDir = join(root, 'entries')
const targetDir = target === 'scratch' ? join(scratch, 'entries') : liveDir

const sha256 = (text: string): string => createHash('sha256').update(text).digest('hex')
const readEntryTexts = (folder: string): string[] =>
  readdirSync(folder)
    .sort()
    .map((name) => readFileSync(join(folder, name), 'utf8'))
const readEntries = (folder: string): Entry[] => readEntryTexts(folder).map((text) => JSON.parse(text) as Entry)

function writeEntries(folder: string, texts: readonly string[]): void {
  mkdirSync(folder, { recursive: true })
  for (const [at, text] of texts.entries()) writeFileSync(join(folder, String(at).padStart(8, '0')), text)
}

function buildChain(count: number): string[] {
  let previous = ''
  return Array.from({ length: count }, (_, number) => {
    const text = JSON.stringify({ number, amount: (number * 37) % 101, previous } satisfies Entry)
    previous = sha256(text)
    return text
  })
}

const VERBS: Readonly<Record<string, () => void>> = {
  init() {
    mkdirSync(root, { recursive: true })
    writeFileSync(join(root, 'id'), randomUUID())
    writeFileSync(join(root, 'token'), token ?? '', { mode: 0o600 })
    writeEntries(liveDir, buildChain(Number(process.argv[4] ?? 100)))
  },
  add() {
    const texts = readEntryTexts(liveDir)
    const entry: Entry = {
      number: texts.length,
      amount: 5,
      previous: texts.length > 0 ? sha256(texts.at(-1) ?? '') : '',
    }
    writeEntries(liveDir, [...texts, JSON.stringify(entry)])
  },
  check() {
    requireToken()
    process.stdout.write(`version ledger 1.0\nbytes ${readEntryTexts(liveDir).join('').length}\n`)
  },
  backup() {
    requireToken()
    const texts = readEntryTexts(liveDir)
    process.stdout.write(`${[...texts, JSON.stringify({ end: texts.length })].join('\n')}\n`)
  },
  // Idempotent. Incomplete input is rejected before any entry is replaced.
  restore() {
    if (target !== 'scratch') requireToken()
    const lines = readFileSync(0, 'utf8').trimEnd().split('\n')
    const { end } = JSON.parse(lines.pop() ?? '{}') as { end?: number }
    if (end !== lines.length) throw new Error('the input is truncated: its end marker is missing')
    rmSync(`${targetDir}.new`, { recursive: true, force: true })
    writeEntries(`${targetDir}.new`, lines)
    rmSync(targetDir, { recursive: true, force: true })
    renameSync(`${targetDir}.new`, targetDir)
  },
  verify() {
    const texts = readEntryTexts(targetDir)
    const broken = texts.findIndex(
      (text, at) => (JSON.parse(text) as Entry).previous !== (at === 0 ? '' : sha256(texts[at - 1] ?? '')),
    )
    const amounts = readEntries(targetDir).every(({ amount }) => typeof amount === 'number')
    process.stdout.write(`1..2\n${broken < 0 ? 'ok 1 - chain' : `not ok 1 - chain: entry ${broken} does not follow`}\n`)
    process.stdout.write(`${amounts ? 'ok' : 'not ok'} 2 - amounts\n`)
  },
  counts() {
    const all = readEntries(targetDir)
    process.stdout.write(
      `entries ${all.length}\nbalance in cents ${all.reduce((sum, { amount }) => sum + amount, 0)}\n`,
    )
  },
  fingerprint: () => void process.stdout.write(`ledger ${readFileSync(join(root, 'id'), 'utf8')}\n`),
  // Removes the staging directory of a restore. A successful restore leaves none.
  cleanup: () => rmSync(`${targetDir}.new`, { recursive: true, force: true }),
  lose: () => rmSync(liveDir, { recursive: true, force: true }),
}

function requireToken(): void {
  if (!existsSync(join(root, 'token')) || readFileSync(join(root, 'token'), 'utf8') === token) return
  throw new Error(`the token ${token} is not valid for this ledger`)
}

try {
  const act = VERBS[verb]
  if (!act) throw new Error(`unknown verb ${verb}; expected one of ${Object.keys(VERBS).join(', ')}`)
  act()
} catch (error) {
  process.stderr.write(`${(error as Error).message}\n`)
  process.exitCode = 1
}
