/** Tests the dynamic DNS update (RFC 2136) provider against a real bind9. */
import { readdirSync, readFileSync } from 'node:fs'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { type DnsServer, resolveCurrentAddress, startDns } from '../../scripts/toolbox/dns.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import type { Rfc2136Config } from '../../src/config/schema.ts'
import { HoldfastError } from '../../src/core/errors.ts'
import { createDnsProvider } from '../../src/failover/dns/provider.ts'
import type { DnsRecordState, DnsProvider } from '../../src/failover/dns/records.ts'
import { compareAndSetRecords } from '../../src/failover/dns/rfc2136.ts'
import { until } from '../../src/util/concurrency/wait.ts'

const ZONE = 'example.test'
const EAST = { site: 'east', address: '127.0.0.2' }
const WEST = { site: 'west', address: '127.0.0.3' }
const { signal } = new AbortController()

let dns: DnsServer
let names = 0

beforeAll(async () => {
  dns = await startDns({ zone: ZONE, records: [] })
  process.env.TEST_TSIG_SECRET = dns.key.secret
})
afterAll(async () => {
  await dns?.stop()
})

const key = (changes: Partial<Rfc2136Config['key']> = {}) => ({
  name: dns.key.name,
  algorithm: dns.key.algorithm,
  secret: '${env:TEST_TSIG_SECRET}',
  ...changes,
})
const configFor = (record: string, changes: Partial<Rfc2136Config> = {}): Rfc2136Config => ({
  type: 'rfc2136',
  server: dns.server,
  zone: ZONE,
  record,
  ttl: 30,
  key: key(),
  ...changes,
})
const trafficFor = (record: string, changes: Partial<Rfc2136Config> = {}) =>
  createDnsProvider(configFor(record, changes))
const updateServer = () => ({ server: dns.server, zone: ZONE, key: dns.key })
const state = (record: string, ...sets: DnsRecordState['sets']): DnsRecordState => ({ record, sets })
const a = (values: string[], ttl = 30) => ({ type: 'A', ttl, values })

/** Creates a uniquely named record with these sets, outside the move under test. */
async function record(...sets: DnsRecordState['sets']): Promise<string> {
  const name = `db${++names}.${ZONE}`
  await set(name, ...sets)
  return name
}
async function set(name: string, ...sets: DnsRecordState['sets']): Promise<void> {
  const now = await (await trafficFor(name)).current({ signal })
  expect(await compareAndSetRecords(updateServer(), now, sets, signal)).toBe('applied')
}
async function failureOf(promise: Promise<unknown>): Promise<HoldfastError> {
  const error = await promise.then(
    () => undefined,
    (thrown: unknown) => thrown,
  )
  expect(error).toBeInstanceOf(HoldfastError)
  return error as HoldfastError
}

describe('moving a DNS record', () => {
  test('is confirmed by the authoritative server and seen by clients', async () => {
    const name = await record(a(['127.0.0.2'], 17))
    const traffic = await trafficFor(name)
    const before = Date.now()
    const report = await traffic.move(WEST, { signal })
    expect(report).toMatchObject({
      changed: true,
      previous: state(name, a(['127.0.0.2'], 17)),
      now: state(name, a(['127.0.0.3'])),
      confirmedBy: [dns.server],
      silent: [],
    })
    expect(await resolveCurrentAddress(name, dns.server)).toBe('127.0.0.3')
    expect(Date.parse(report.dnsCacheExpiresAt)).toBeGreaterThanOrEqual(before + 17_000)
    expect(Date.parse(report.dnsCacheExpiresAt)).toBeLessThanOrEqual(Date.now() + 17_000)
  })

  test('is idempotent and still reports the original state', async () => {
    const name = await record(a(['127.0.0.2'], 45))
    const traffic = await trafficFor(name)
    const previous = await traffic.current({ signal })
    await traffic.move(WEST, { signal, previous })
    const again = await traffic.move(WEST, { signal, previous })
    expect(again).toMatchObject({ changed: false, previous })
  })

  test('replaces all existing A, AAAA and CNAME records of the name', async () => {
    const many = await record(a(['127.0.0.2', '127.0.0.9'], 60), { type: 'AAAA', ttl: 60, values: ['fd00::2'] })
    await (await trafficFor(many)).move(WEST, { signal })
    expect(await (await trafficFor(many)).current({ signal })).toEqual(state(many, a(['127.0.0.3'])))
    const alias = await record({ type: 'CNAME', ttl: 60, values: [`${many}.`] })
    await (await trafficFor(alias)).move(EAST, { signal })
    expect(await (await trafficFor(alias)).current({ signal })).toEqual(state(alias, a(['127.0.0.2'])))
  })

  test('creates a CNAME for a host name and an AAAA record for an IPv6 address', async () => {
    const name = await record(a(['127.0.0.2']))
    await (await trafficFor(name)).move({ site: 'west', address: 'DB2.example.net' }, { signal })
    expect(await (await trafficFor(name)).current({ signal })).toEqual(
      state(name, { type: 'CNAME', ttl: 30, values: ['db2.example.net.'] }),
    )
    await (await trafficFor(name)).move({ site: 'west', address: 'FD00:0::3' }, { signal })
    expect(await (await trafficFor(name)).current({ signal })).toEqual(
      state(name, { type: 'AAAA', ttl: 30, values: ['fd00::3'] }),
    )
  })

  test('refuses a CNAME if the name has other records, and keeps the address', async () => {
    const name = await record(a(['127.0.0.2']), { type: 'TXT', ttl: 30, values: ['owner'] })
    const error = await failureOf(
      (await trafficFor(name)).move({ site: 'west', address: 'db2.example.net' }, { signal }),
    )
    expect(error).toMatchObject({ code: 'SOURCE_UNFIT', object: name })
    expect(error.message).toContain('TXT')
    expect(await resolveCurrentAddress(name, dns.server)).toBe('127.0.0.2')
  })

  test('restores the address if the server silently drops the CNAME', async () => {
    // Servers that hide their records answer with HINFO, so Holdfast does not count it as a conflicting record.
    const name = await record(a(['127.0.0.2'], 44), { type: 'HINFO', ttl: 30, values: ['PC Linux'] })
    const traffic = await trafficFor(name)
    expect(await failureOf(traffic.move({ site: 'west', address: 'db2.example.net' }, { signal }))).toMatchObject({
      code: 'SOURCE_UNFIT',
      object: name,
    })
    expect(await traffic.current({ signal })).toEqual(state(name, a(['127.0.0.2'], 44)))
  })
})

describe('the previous state', () => {
  const cases: [string, DnsRecordState['sets']][] = [
    ['an address with its own TTL', [a(['127.0.0.2'], 299)]],
    [
      'several addresses of both kinds',
      [a(['127.0.0.2', '127.0.0.9'], 60), { type: 'AAAA', ttl: 61, values: ['fd00::2'] }],
    ],
    ['an alias', [{ type: 'CNAME', ttl: 120, values: ['db1.example.net.'] }]],
    ['nothing', []],
  ]
  test.each(cases)('is reported for a record that held %s', async (_, sets) => {
    const name = await record(...sets)
    const report = await (await trafficFor(name)).move(WEST, { signal })
    expect(report).toMatchObject({ changed: true, previous: state(name, ...sets), now: state(name, a(['127.0.0.3'])) })
  })
})

describe('compare and set', () => {
  test('keeps and reports an external change made after the state was read', async () => {
    const name = await record(a(['127.0.0.2']))
    const traffic = await trafficFor(name)
    const previous = await traffic.current({ signal })
    await set(name, a(['127.0.0.44']))
    const error = await failureOf(traffic.move(WEST, { signal, previous }))
    expect(error).toMatchObject({ code: 'TRAFFIC_CONFLICT', object: name, retryable: false })
    expect(error.message).toContain('127.0.0.44')
    expect(await resolveCurrentAddress(name, dns.server)).toBe('127.0.0.44')
  })

  const stale: [string, DnsRecordState['sets'], DnsRecordState['sets']][] = [
    ['another address', [a(['127.0.0.2'])], [a(['127.0.0.44'])]],
    ['one address more', [a(['127.0.0.2'])], [a(['127.0.0.2', '127.0.0.44'])]],
    ['an IPv6 address beside', [a(['127.0.0.2'])], [a(['127.0.0.2']), { type: 'AAAA', ttl: 30, values: ['fd00::44'] }]],
    ['an alias', [a(['127.0.0.2'])], [{ type: 'CNAME', ttl: 30, values: ['db44.example.net.'] }]],
    ['nothing any more', [a(['127.0.0.2'])], []],
    ['something where nothing was', [], [a(['127.0.0.44'])]],
  ]
  test.each(stale)(
    'the server rejects the update of a stale attempt if the record now holds %s',
    async (_, knew, meanwhile) => {
      const name = await record(...meanwhile)
      expect(await compareAndSetRecords(updateServer(), state(name, ...knew), [a(['127.0.0.3'])], signal)).toBe('lost')
      expect(await (await trafficFor(name)).current({ signal })).toEqual(state(name, ...meanwhile))
    },
  )
})

describe('several authoritative servers', () => {
  test('a secondary also confirms the move', async () => {
    const address = '127.0.0.1'
    const port = await freePort(address)
    const primary = await startDns({
      zone: ZONE,
      records: [{ name: 'db', type: 'A', ttl: 30, value: '127.0.0.2' }],
      notify: [`${address}:${port}`],
      key: dns.key,
    })
    const secondary = await startDns({ zone: ZONE, records: [], address, port, primary: primary.server, key: dns.key })
    try {
      const traffic = await trafficFor(`db.${ZONE}`, { server: primary.server, servers: [secondary.server] })
      const report = await traffic.move(WEST, { signal, timeoutMs: 60_000 })
      expect(report.confirmedBy).toEqual([primary.server, secondary.server])
      expect(await resolveCurrentAddress(`db.${ZONE}`, secondary.server)).toBe('127.0.0.3')
    } finally {
      await secondary.stop()
      await primary.stop()
    }
  })

  test('a server that keeps returning the old address is named in a retryable error', async () => {
    const name = await record(a(['127.0.0.2']))
    const behind = await startDns({
      zone: ZONE,
      records: [{ name: `${name}.`, type: 'A', ttl: 30, value: '127.0.0.2' }],
    })
    try {
      const traffic = await trafficFor(name, { servers: [behind.server] })
      const error = await failureOf(traffic.move(WEST, { signal, timeoutMs: 10_000 }))
      expect(error).toMatchObject({
        code: 'TRAFFIC_UNCONFIRMED',
        retryable: true,
        object: name,
        details: { confirmedBy: [dns.server] },
      })
      expect(error.message).toContain(`${behind.server} returns A 127.0.0.2`)
    } finally {
      await behind.stop()
    }
  })

  test('an unreachable server is listed as silent and does not block the move', async () => {
    const name = await record(a(['127.0.0.2']))
    const gone = `127.0.0.1:${await freePort()}`
    const report = await (await trafficFor(name, { servers: [gone] })).move(WEST, { signal })
    expect(report).toMatchObject({ changed: true, confirmedBy: [dns.server], silent: [gone] })
  })
})

describe('dynamic DNS errors', () => {
  async function refusal(changes: Partial<Rfc2136Config>): Promise<{ error: HoldfastError; traffic: DnsProvider }> {
    const name = await record(a(['127.0.0.2']))
    const traffic = await trafficFor(name, changes)
    const error = await failureOf(traffic.move(WEST, { signal }))
    expect(await resolveCurrentAddress(name, dns.server)).toBe('127.0.0.2')
    return { error, traffic }
  }

  test('reports TRAFFIC_DENIED for a wrong secret or an unknown key', async () => {
    process.env.TEST_OTHER_SECRET = Buffer.alloc(32, 7).toString('base64')
    const wrong = await refusal({ key: key({ secret: '${env:TEST_OTHER_SECRET}' }) })
    expect(wrong.error).toMatchObject({ code: 'TRAFFIC_DENIED', retryable: false })
    expect(`${wrong.error.message} ${wrong.error.next}`).toContain(dns.key.name)
    const unknown = await refusal({ key: key({ name: 'stranger' }) })
    expect(unknown.error).toMatchObject({ code: 'TRAFFIC_DENIED' })
    const checks = await wrong.traffic.precheck({ signal })
    expect(checks.map(({ ok }) => ok)).toEqual([true, false])
  })

  test('rejects a secret that is not base64, without including it in the error', async () => {
    process.env.TEST_BAD_SECRET = 'hunter2!hunter2!'
    const { error } = await refusal({ key: key({ secret: '${env:TEST_BAD_SECRET}' }) })
    expect(error.code).toBe('CONFIG_INVALID')
    expect(JSON.stringify({ ...error, message: error.message })).not.toContain('hunter2')
  })

  test('reports a zone that the server does not serve', async () => {
    const traffic = await trafficFor('db.elsewhere.test', { zone: 'elsewhere.test' })
    expect(await failureOf(traffic.move(WEST, { signal }))).toMatchObject({
      code: 'TRAFFIC_UNCONFIRMED',
      object: dns.server,
    })
    expect(
      await failureOf(
        compareAndSetRecords(
          { ...updateServer(), zone: 'elsewhere.test' },
          state('db.elsewhere.test'),
          [a(['127.0.0.3'])],
          signal,
        ),
      ),
    ).toMatchObject({ code: 'CONFIG_INVALID' })
    expect(
      await failureOf(compareAndSetRecords(updateServer(), state('db.elsewhere.test'), [a(['127.0.0.3'])], signal)),
    ).toMatchObject({
      code: 'CONFIG_INVALID',
    })
  })

  test('reports a retryable error if the server is down', async () => {
    const down = `127.0.0.1:${await freePort()}`
    const traffic = await trafficFor(`db.${ZONE}`, { server: down })
    expect(await failureOf(traffic.move(WEST, { signal }))).toMatchObject({
      code: 'TRAFFIC_UNCONFIRMED',
      retryable: true,
      object: down,
    })
    expect(
      await failureOf(compareAndSetRecords({ ...updateServer(), server: down }, state(`db.${ZONE}`), [], signal)),
    ).toMatchObject({
      code: 'TRAFFIC_UNCONFIRMED',
      retryable: true,
    })
    expect((await traffic.precheck({ signal })).map(({ ok }) => ok)).toEqual([false, false])
  })
})

test('precheck passes for a valid configuration and does not change the record', async () => {
  const name = await record(a(['127.0.0.2']))
  const traffic = await trafficFor(name)
  const checks = await traffic.precheck({ signal })
  expect(
    checks.every(({ ok }) => ok),
    JSON.stringify(checks),
  ).toBe(true)
  expect(await traffic.current({ signal })).toEqual(state(name, a(['127.0.0.2'])))
})

test('the secret is in no process list while an update runs, and a cancelled update leaves no process', async () => {
  const name = await record(a(['127.0.0.2']))
  const held = new AbortController()
  // Suspend the server, so that nsupdate runs long enough to be inspected.
  process.kill(dns.pid, 'SIGSTOP')
  try {
    const update = failureOf(
      compareAndSetRecords(updateServer(), state(name, a(['127.0.0.2'])), [a(['127.0.0.3'])], held.signal),
    )
    const running = () =>
      commandLines().filter(({ line, parent }) => parent === process.pid && /(^|\/)nsupdate\0-v\0/.test(line))
    const [nsupdate] = await until(() => (running().length > 0 ? running() : false), {
      timeoutMs: 30_000,
      label: 'nsupdate to run',
      everyMs: 10,
    })
    expect(commandLines().filter(({ line }) => line.includes(dns.key.secret))).toEqual([])
    expect(
      readFileSync(`/proc/${nsupdate?.pid}/environ`, 'latin1').replaceAll(/TEST_TSIG_SECRET=[^\0]*/g, ''),
    ).not.toContain(dns.key.secret)
    held.abort()
    expect((await update).code).toBe('CANCELLED')
    expect(running().filter(({ pid }) => pid === nsupdate?.pid)).toEqual([])
  } finally {
    process.kill(dns.pid, 'SIGCONT')
  }
})

function commandLines(): { pid: string; parent: number; line: string }[] {
  return readdirSync('/proc')
    .filter((name) => /^\d+$/.test(name))
    .flatMap((pid) => {
      try {
        const parent = Number(/^PPid:\s*(\d+)/m.exec(readFileSync(`/proc/${pid}/status`, 'latin1'))?.[1])
        return [{ pid, parent, line: readFileSync(`/proc/${pid}/cmdline`, 'latin1') }]
      } catch {
        return []
      }
    })
}
