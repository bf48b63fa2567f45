/** What pg_dump wrote is the measure of what a database holds: it is read as it passes, and the source is read once. */
import { access, link, readFile, writeFile } from 'node:fs/promises'
import { extname } from 'node:path'
import { fileURLToPath } from 'node:url'
import type { Content } from '../../core/records.ts'
import { startChain } from '../../process/chain.ts'
import type { Command } from '../../process/command.ts'
import { nodeCommand } from '../../process/compile-cache.ts'
import { until } from '../../process/wait.ts'
import type { Measured } from './archive.ts'
import { CUT_SIZES, type CutSizes } from './cut.ts'

/** Stands in the manifest: digests that were made in another way cannot be compared. */
const MEASURE = 'copy-1'

const PROGRAM = fileURLToPath(new URL(`./measure-program${extname(fileURLToPath(import.meta.url))}`, import.meta.url))
const programOf = (...order: string[]): Command => nodeCommand(PROGRAM, order)

/** To be placed behind a pg_dump that writes an archive; `file` is where it leaves what it finds. */
export const measuring = (file: string): Command => programOf('pass', file)

/** The same, but what passes is cut into pieces, which lie in the folder; each is told by a line on standard output. */
export const cutting = (file: string, folder: string, sizes: CutSizes = CUT_SIZES): Command =>
  programOf('cut', file, folder, String(sizes.own), String(sizes.object))

/** Measures the files of a dump in the directory format. */
export const measuringFolder = (folder: string, file: string): Command => programOf('folder', file, folder)

/** The tables whose rows follow, by their oids: once it is known, pg_dump has locked them all. */
export async function contentsBegun(file: string, signal: AbortSignal): Promise<number[]> {
  const begun = `${file}.begun`
  const there = () =>
    access(begun).then(
      () => true,
      () => false,
    )
  await until(there, { timeoutMs: LONGEST_MS, everyMs: 20, what: 'pg_dump to list what it dumps', signal })
  return JSON.parse(await readFile(begun, 'utf8')) as number[]
}

/** Lets the archive go on, or ends it; the first answer counts. */
export async function answer(file: string, wanted: boolean): Promise<void> {
  await writeFile(`${file}.partial-answer`, wanted ? 'wanted' : 'not wanted')
  await link(`${file}.partial-answer`, `${file}.answer`).catch((error: NodeJS.ErrnoException) => {
    if (error.code !== 'EEXIST') throw error
  })
}

/** How long pg_dump takes to read the definitions is up to the server: its own waits have limits. */
const LONGEST_MS = 24 * 3_600_000

export const measuredIn = async (file: string): Promise<Measured> => JSON.parse(await readFile(file, 'utf8')) as Measured

/** Dumps to nowhere; gives what the dump held, with the digest of definitions in the form that `expected` has. */
export async function measureDump(dump: Command, expected: Content, signal: AbortSignal): Promise<Content> {
  const found = await printedBy<Measured>([dump, programOf('only')], signal)
  return contentFrom([found.formerSchema === expected.schema ? { ...found, schema: found.formerSchema } : found])
}

/** Of rows that a program writes as COPY does. */
export const measureRows = (copy: Command, signal: AbortSignal) =>
  printedBy<Pick<Content['tables'][string], 'rows' | 'digest'>>([copy, programOf('rows')], signal)

async function printedBy<T>(programs: Command[], signal: AbortSignal): Promise<T> {
  const chain = startChain(programs, { signal })
  try {
    const printed: Buffer[] = []
    for await (const chunk of chain.stdout as AsyncIterable<Buffer>) printed.push(chunk)
    await chain.done
    return JSON.parse(Buffer.concat(printed).toString('utf8')) as T
  } finally {
    await chain.stop()
  }
}

/** Of all archives of one snapshot: definitions may be in one and the rows in another. */
export function contentFrom(archives: readonly Measured[]): Content {
  const increments = Object.assign({}, ...archives.map((archive) => archive.increments)) as Measured['increments']
  const sequences = Object.assign({}, ...archives.map((archive) => archive.sequences)) as Measured['sequences']
  const heirs = new Set(archives.flatMap((archive) => archive.heirs))
  const tables = Object.assign({}, ...archives.map((archive) => archive.tables)) as Measured['tables']
  return {
    measure: MEASURE,
    tables: Object.fromEntries(
      Object.entries(tables).map(([name, { columns, ...table }]) => [name, heirs.has(name) ? { ...table, columns } : table]),
    ),
    sequences: Object.fromEntries(
      Object.entries(sequences).map(([name, { last, called }]) => {
        const increment = increments[name] ?? '1'
        return [name, { value: String(BigInt(last) + (called ? BigInt(increment) : 0n)), increment }]
      }),
    ),
    largeObjects: archives.find(({ largeObjects }) => largeObjects.count > 0)?.largeObjects ?? { count: 0, digest: '' },
    schema: archives.find(({ schema }) => schema !== '')?.schema ?? '',
  }
}
