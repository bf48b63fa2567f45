/**
 * A stand-in for Qdrant 1.19, whose server is not in any package registry. It is a separate process with files, errors
 * and latency, modelled on a real server's responses. test/stand-ins/qdrant.slow.test.ts also runs against a real
 * server if one is available.
 */
import { join } from 'node:path'
import { freePort } from '../../../../scripts/toolbox/ports.ts'
import { type StandIn, type StandInOptions, startStandIn } from '../start.ts'

/** Its snapshots are in `<dir>/snapshots/<collection>/`. */
export interface QdrantStandIn extends StandIn {
  /** The address of each node, starting with `url`. */
  urls: string[]
}

interface QdrantOptions extends StandInOptions {
  apiKey?: string
  /** Runs in cluster mode, with this number of nodes. */
  nodes?: number
}

export async function startQdrantStandIn({
  apiKey = '',
  nodes = 0,
  ...options
}: QdrantOptions = {}): Promise<QdrantStandIn> {
  const ports = [options.port ?? (await freePort())]
  while (ports.length < nodes) ports.push(await freePort())
  const env = { QDRANT_API_KEY: apiKey, QDRANT_CLUSTER_PORTS: nodes > 0 ? ports.join() : '' }
  const program = { name: 'Qdrant', main: join(import.meta.dirname, 'main.ts'), ready: '/readyz', env }
  return {
    ...(await startStandIn(program, { ...options, port: ports[0] })),
    urls: ports.map((port) => `http://127.0.0.1:${port}`),
  }
}
