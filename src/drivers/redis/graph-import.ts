/** A graph made again from its export, under any name. */
import { createInterface } from 'node:readline'
import type { Readable } from 'node:stream'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { until } from '../../process/wait.ts'
import type { RedisClient } from './connect.ts'
import { graphInventoryKey, type GraphName } from './facts.ts'
import { parseCommandLine } from './graph-export.ts'
import { queryRows } from './graph-read.ts'

/** Runs an export's commands against the graph `into`. Reads the stream to its end, where its integrity is checked. */
export async function importGraph(client: RedisClient, into: GraphName, stream: Readable, signal?: AbortSignal): Promise<void> {
  await client.select(into.db)
  try {
    for await (const line of createInterface({ input: stream, crlfDelay: Number.POSITIVE_INFINITY })) {
      signal?.throwIfAborted()
      await runLine(client, into, line)
    }
  } finally {
    stream.destroy()
    await client.select(0)
  }
  await awaitDefinitions(client, into, signal)
}

async function runLine(client: RedisClient, into: GraphName, line: string): Promise<void> {
  const [command = '', ...words] = parseCommandLine(line)
  words[command === 'GRAPH.CONSTRAINT' ? 1 : 0] = into.name
  await client.call(command, ...words).catch((error: unknown) => {
    throw new HoldfastError('PROCESS_FAILED', `Cannot import into ${graphInventoryKey(into)}: ${messageOf(error)}`, {
      object: into.name,
      cause: error,
      details: { command: line.slice(0, 300) },
    })
  })
}

const DEFINITIONS_TIMEOUT_MS = 3_600_000

/** Waits until all indexes and constraints are operational. The server builds them asynchronously. */
async function awaitDefinitions(client: RedisClient, graph: GraphName, signal: AbortSignal | undefined): Promise<void> {
  const states = async (what: string) =>
    (await queryRows(client, graph, `CALL db.${what}() YIELD status RETURN status`)).map(([cell]) => String(cell?.[1]))
  await until(
    async () => {
      const all = [...(await states('indexes')), ...(await states('constraints'))]
      if (all.includes('FAILED'))
        throw new HoldfastError('VERIFY_FAILED', `a constraint of ${graphInventoryKey(graph)} is violated`, { object: graph.name })
      return all.every((state) => state === 'OPERATIONAL')
    },
    { timeoutMs: DEFINITIONS_TIMEOUT_MS, everyMs: 50, what: `the indexes and constraints of ${graphInventoryKey(graph)}`, signal },
  )
}
