/** NATS server and stream helpers for the driver's tests. */
import { createWriteStream } from 'node:fs'
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import { connect, type JetStreamClient, type JetStreamManager, type NatsConnection } from 'nats'
import { findProgram } from '../../scripts/toolbox/find.ts'
import { type NatsOptions, type NatsServer, startNats } from '../../scripts/toolbox/nats.ts'
import type { Source } from '../../src/drivers/source.ts'
import { natsSource, type NatsSourceConfig } from '../../src/drivers/nats/config.ts'
import { driver } from '../../src/drivers/nats/driver.ts'
import { type JetStream, streamInfo, withJetStream } from '../../src/drivers/nats/client.ts'
import { loadStream } from '../../src/drivers/nats/load-stream.ts'
import { withScratch } from '../../src/drivers/nats/scratch.ts'
import { openSnapshot } from '../../src/drivers/nats/snapshot.ts'
import { openTestSource } from '../conformance/driver.ts'

/** Each secret reference resolves to `token`, or to itself. */
export const natsDriver = (config: NatsSourceConfig, token?: string): Source =>
  openTestSource(driver, config, { secret: async (reference) => token ?? reference })

export interface Nats {
  server: NatsServer
  nc: NatsConnection
  /** Clients that wait a minute for an answer, instead of the default five seconds. */
  js: JetStreamClient
  jsm: JetStreamManager
  endpoint: Parameters<typeof withJetStream>[0]
  config(more?: Record<string, unknown>): NatsSourceConfig
  driver(more?: Record<string, unknown>): Source
  /** Runs `work` with the raw JetStream API that the driver uses. */
  ask<T>(work: (js: JetStream) => Promise<T>): Promise<T>
  close(): Promise<void>
}

export async function openNats(options: NatsOptions = {}): Promise<Nats> {
  const server = await startNats(options)
  const nc = await connect({ servers: server.url, ...(options.token && { token: options.token }), name: 'test' })
  const endpoint = { name: server.url, options: { servers: server.url } }
  const config = (more: Record<string, unknown> = {}) =>
    natsSource.parse({
      driver: 'nats',
      repository: 'hot',
      servers: [server.url],
      programs: { server: findProgram('nats-server') },
      ...more,
    })
  return {
    server,
    nc,
    js: nc.jetstream({ timeout: 60_000 }),
    jsm: await nc.jetstreamManager({ timeout: 60_000 }),
    endpoint,
    config,
    driver: (more) => natsDriver(config(more)),
    ask: (work) => withJetStream(endpoint, undefined, work),
    async close() {
      await nc.close()
      await server.stop()
    },
  }
}

/**
 * Snapshots a scratch server's stream and returns a function that restores it. Deleted messages cannot be re-added in
 * any other way.
 */
export async function keepStream(dir: string, name: string): Promise<() => Promise<void>> {
  const folder = await mkdtemp(join(tmpdir(), 'holdfast-kept-'))
  const file = join(folder, 'snapshot')
  const { config, state } = await withScratch({ dir }, async (js) => {
    const snapshot = await openSnapshot(js, name, { created: (await streamInfo(js, name)).created })
    await pipeline(snapshot.stream, createWriteStream(file))
    return snapshot
  })
  return async () => {
    await withScratch({ dir }, async (js) => {
      await js.request(`STREAM.DELETE.${name}`).catch(() => {})
      await loadStream(js, { config, state, file, signal: new AbortController().signal, onBytes: () => {} })
    })
    await rm(folder, { recursive: true })
  }
}
