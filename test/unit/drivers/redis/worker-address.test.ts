import { expect, it } from 'vitest'
import type { RedisClient } from '../../../../src/drivers/redis/client.ts'
import { chooseWorkerAddress } from '../../../../src/drivers/redis/worker-address.ts'

/** A connection from `localAddress`, which the server describes with `addr` and `laddr`. */
const connect = (localAddress: string, addr: string, laddr: string) =>
  ({
    stream: { localAddress },
    call: async () => `id=3 addr=${addr}:40000 laddr=${laddr}:6379 fd=8`,
  }) as unknown as RedisClient

it.each([
  ['the same machine', '127.0.0.1', '127.0.0.1', '127.0.0.1'],
  ['another pod', '2001:db8::1', '[2001:db8::1]', '[2001:db8::2]'],
  ['a pod with a sidecar proxy', '198.51.100.1', '127.0.0.6', '198.51.100.2'],
])("uses the worker's end of the connection for a server in %s", async (_, local, addr, laddr) => {
  expect(await chooseWorkerAddress(connect(local, addr, laddr), undefined)).toBe(local)
})

it('refuses a loopback address for a server in another network', async () => {
  const live = connect('198.51.100.1', '198.51.100.1', '198.51.100.2')
  await expect(chooseWorkerAddress(live, '127.0.0.1')).rejects.toMatchObject({ code: 'CONFIG_INVALID' })
})
