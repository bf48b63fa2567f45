/** What each step of the driver works with: the configuration, and the servers that it names. */
import type { QdrantSourceConfig } from './config.ts'
import { type QdrantEndpoint, type QdrantServer, withServer } from './server.ts'

export interface QdrantContext {
  config: QdrantSourceConfig
  /** The name of the source. */
  source: string
  secret(reference: string): Promise<string>
}

/** All nodes of a source. Requests for cluster-wide state go to the first. */
export type QdrantNodes = readonly [QdrantServer, ...QdrantServer[]]

/** Returns the endpoints of all nodes, in configuration order. */
export const listNodeEndpoints = ({ config }: Pick<QdrantContext, 'config'>): QdrantEndpoint[] =>
  (config.nodes ?? [config.url ?? '']).map((url) => ({ url, apiKey: config.apiKey }))

/** Returns the endpoint for scratch restores: `scratch.url`, or the source's first node by default. */
export function getScratchEndpoint({ config }: Pick<QdrantContext, 'config'>): QdrantEndpoint {
  const { url, apiKey } = config.scratch
  return url === undefined ? (listNodeEndpoints({ config })[0] as QdrantEndpoint) : { url, apiKey }
}

/** Runs `use` with connections to all nodes, in configuration order. */
export async function withNodes<T>(
  work: QdrantContext,
  signal: AbortSignal | undefined,
  use: (nodes: QdrantNodes) => Promise<T>,
): Promise<T> {
  const open = async (places: readonly QdrantEndpoint[], opened: QdrantServer[]): Promise<T> => {
    const [place, ...rest] = places
    if (!place) return use(opened as unknown as QdrantNodes)
    return withServer(work, place, signal, (server) => open(rest, [...opened, server]))
  }
  return open(listNodeEndpoints(work), [])
}
