/**
 * A stand-in for a Qdrant server. Usage: `node main.ts --dir D --port P [--latency MS]`, with the API key in
 * QDRANT_API_KEY. QDRANT_CLUSTER_PORTS turns on cluster mode, and lists the ports of all nodes, separated by commas.
 * One process serves all of them.
 */
import { parseArgs } from 'node:util'
import { clusterRoutes } from './cluster.ts'
import { collectionRoutes } from './collections.ts'
import { pointRoutes } from './points.ts'
import { createQdrantServer } from './routing.ts'
import { snapshotRoutes } from './snapshots.ts'
import { Storage } from './storage.ts'

const { values } = parseArgs({
  options: { dir: { type: 'string' }, port: { type: 'string' }, latency: { type: 'string', default: '0' } },
})
if (!values.dir || !values.port) throw new Error('node main.ts --dir D --port P')

const ports = process.env['QDRANT_CLUSTER_PORTS']?.match(/\d+/g) ?? []
const storage = new Storage(values.dir, ports.length)
for (const [index, peer] of storage.peers.entries()) {
  const routes = {
    ...collectionRoutes(storage, peer),
    ...clusterRoutes(storage, peer),
    ...pointRoutes(storage, peer),
    ...snapshotRoutes(storage, peer),
  }
  const server = createQdrantServer(routes, {
    apiKey: process.env['QDRANT_API_KEY'],
    latencyMs: Number(values.latency),
  })
  server.requestTimeout = 0
  server.listen(Number(ports[index] ?? values.port), '127.0.0.1')
  process.once('SIGTERM', () => {
    server.close()
    server.closeAllConnections()
  })
}
