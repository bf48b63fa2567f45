/**
 * A stand-in for Qdrant 1.19, whose server is not in any package registry. It is a separate process with files, errors and latency,
 * modelled on a real server's responses. test/stand-ins/qdrant.slow.test.ts also runs against a real server if one is available.
 */
import { join } from 'node:path'
import { type StandIn, type StandInOptions, startStandIn } from '../start.ts'

/** Its snapshots are in `<dir>/snapshots/<collection>/`. */
export type QdrantStandIn = StandIn

export function startQdrantStandIn({ apiKey = '', ...options }: StandInOptions & { apiKey?: string } = {}): Promise<QdrantStandIn> {
  const main = join(import.meta.dirname, 'main.ts')
  return startStandIn({ name: 'Qdrant', main, ready: '/readyz', env: { QDRANT_API_KEY: apiKey } }, options)
}
