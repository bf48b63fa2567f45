/**
 * Tests that the Neumann stand-in behaves like a replicated store: acknowledged writes are never lost, and one node is
 * the leader.
 */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { afterEach, describe, expect, it } from 'vitest'
import { until } from '../../src/util/concurrency/wait.ts'
import { type Neumann, type NeumannOptions, startNeumann } from '../support/stand-ins/neumann/start.ts'

let cluster: Neumann
/** With the default election timeout of one second, a stall on a busy machine makes the leader step down. */
const SLOW_RAFT_TIMING = { heartbeat_ms: 500, election_ms: 6_000 }
const start = async (options: NeumannOptions = {}) => {
  cluster = await startNeumann({ pollMs: 500, ...options, raft: { ...SLOW_RAFT_TIMING, ...options.raft } })
  return cluster
}
afterEach(() => cluster.stop())

const post = (url: string) => fetch(url, { method: 'POST', redirect: 'manual' })
const on = (place: number) => {
  const node = cluster.nodes[place]
  if (!node) throw new Error(`no node ${place}`)
  return node
}
const waitOnAllNodes = (key: string, value: string) =>
  until(
    async () =>
      (await Promise.all(cluster.nodes.map((node) => cluster.get(key, node)))).every((found) => found === value),
    {
      timeoutMs: 60_000,
      everyMs: 200,
      label: `${key} on every node`,
    },
  )
const snapshot = async () => {
  const leader = await cluster.leader()
  expect((await post(`${leader.url}/admin/snapshot`)).status).toBe(202)
  await until(async () => (await cluster.metric('neumann_snapshot_in_progress', leader)) === 0, {
    timeoutMs: 60_000,
    everyMs: 200,
    label: 'the snapshot',
  })
  return leader
}

describe('replication', () => {
  it('applies acknowledged writes and deletes, and followers redirect snapshot requests to the leader', async () => {
    await start()
    await cluster.put('orders/1', 'new')
    await cluster.put('orders/2', 'new')
    await cluster.put('orders/1', 'paid')
    await cluster.put('orders/2', null)
    await waitOnAllNodes('orders/1', 'paid')
    expect((await cluster.admin(['stats'])).stdout).toMatch(/^total_entries 4$/m)
    expect((await cluster.admin(['query', 'SELECT COUNT(*) FROM orders'], await cluster.leader())).stdout).toBe('1\n')
    const leader = await cluster.leader()
    const follower = cluster.nodes.find((node) => node !== leader)
    const reply = await post(`${follower?.url}/admin/snapshot`)
    expect(reply.status).toBe(307)
    expect(reply.headers.get('location')).toBe(`${leader.url}/admin/snapshot`)
    expect(await reply.json()).toMatchObject({ error: expect.stringContaining('not the leader'), leader: leader.id })
  })

  it('acknowledges nothing without a majority', async () => {
    await start()
    await cluster.put('a', '1')
    await on(1).kill()
    await on(2).kill()
    await expect(cluster.put('b', '2')).rejects.toThrow(/HTTP 50[34]/)
    await until(async () => (await cluster.metric('neumann_raft_is_leader', on(0))) === 0, {
      timeoutMs: 60_000,
      everyMs: 200,
      label: 'node 1 to lead no more',
    })
    await Promise.all([on(1).start(), on(2).start()])
    await cluster.leader()
    await cluster.put('c', '3')
    await waitOnAllNodes('a', '1')
  })

  it('assigns strictly increasing timestamps to entries', async () => {
    await start({ nodes: 1 })
    const entries = await Promise.all(Array.from({ length: 20 }, (_, count) => cluster.put('a', String(count))))
    const times = entries.sort((a, b) => a.index - b.index).map(({ time }) => time)
    expect([...new Set(times)].sort()).toEqual(times)
  })
})

describe('a killed leader', () => {
  it('is replaced by the node with the lowest ID, and acknowledged writes and a write pause are preserved', async () => {
    await start()
    const { id } = await cluster.leader()
    const { term } = await cluster.put('a', '1')
    await waitOnAllNodes('a', '1')
    expect((await cluster.admin(['pause-writes'])).stdout).toMatch(/^writes paused at index \d+$/m)
    await expect(cluster.put('b', '2')).rejects.toThrow('HTTP 503: writes are paused')
    // The longest log wins an election, so both followers need the entry of the pause.
    const lastIndex = async (url: string) =>
      ((await (await fetch(`${url}/raft/status`)).json()) as { last: { index: number } }).last.index
    const last = await lastIndex(on(id - 1).url)
    for (const { url } of cluster.nodes) await expect.poll(() => lastIndex(url), { interval: 200 }).toBe(last)
    await on(id - 1).kill()
    const next = await cluster.leader()
    expect(next.id).toBe(id === 1 ? 2 : 1)
    await expect(cluster.put('b', '2')).rejects.toThrow('HTTP 503: writes are paused')
    await cluster.admin(['resume-writes'])
    expect((await cluster.put('b', '2')).term).toBeGreaterThan(term)
    expect(await cluster.get('a', next)).toBe('1')
    await on(id - 1).start()
    await waitOnAllNodes('b', '2')
  })
})

describe('snapshots', () => {
  it('do not block writes, and /metrics reports their completion', async () => {
    await start({ nodes: 1, raft: { snapshot_ms: 10_000 } })
    const { index } = await cluster.put('a', '1')
    const leader = await cluster.leader()
    await post(`${leader.url}/admin/snapshot`)
    expect(await cluster.metric('neumann_snapshot_in_progress', leader)).toBe(1)
    expect((await post(`${leader.url}/admin/snapshot`)).status).toBe(409)
    await cluster.put('b', '2')
    await until(async () => (await cluster.metric('neumann_snapshot_in_progress', leader)) === 0, {
      timeoutMs: 60_000,
      everyMs: 200,
      label: 'the end',
    })
    expect(await cluster.metric('neumann_snapshot_last_index', leader)).toBe(index)
  })

  it('are taken automatically after snapshot_entries entries', async () => {
    await start({ nodes: 1, raft: { snapshot_entries: 5 } })
    for (let count = 0; count < 8; count++) await cluster.put(`k${count}`, 'x')
    await until(async () => (await cluster.metric('neumann_snapshot_last_index', on(0))) >= 5, {
      timeoutMs: 60_000,
      everyMs: 200,
      label: 'a snapshot',
    })
  })

  it('restore all data after a restart, together with the later WAL', async () => {
    await start()
    await cluster.put('a', '1')
    await snapshot()
    await cluster.put('b', '2')
    for (const node of cluster.nodes) await node.kill()
    await Promise.all(cluster.nodes.map((node) => node.start()))
    await cluster.leader()
    await waitOnAllNodes('a', '1')
    await waitOnAllNodes('b', '2')
  })

  it('are sent to a node that rejoins without data, followed by the later entries', async () => {
    await start()
    const third = on((await cluster.leader()).id === 3 ? 1 : 2)
    await cluster.put('a', '1')
    await third.stop()
    await rm(join(third.dir, 'raft'), { recursive: true })
    await snapshot()
    await cluster.put('b', '2')
    await third.start()
    await waitOnAllNodes('a', '1')
    await waitOnAllNodes('b', '2')
  })
})
