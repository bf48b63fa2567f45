import { once } from 'node:events'
import { type AddressInfo, createServer } from 'node:net'
import { expect, it, onTestFinished } from 'vitest'
import { resolveRepositoryHost } from '../../../../activities/backup/source-host.ts'
import { freePort } from '../../../../scripts/toolbox/ports.ts'
import { parseConfig } from '../../../../src/config/load.ts'

it('prefers the host whose server is stopped to the configured host, which may be lost', async () => {
  // Stands in for a proxy in front of a lost host. A silent host fails in the same way, but only after the connection
  // timeout.
  const lost = createServer((socket) => socket.destroy()).listen(0, '127.0.0.1')
  onTestFinished(() => void lost.close())
  await once(lost, 'listening')
  const site = (host: string, port: number) =>
    `${host}: { host: ${host}, address: 127.0.0.1, port: ${port}, dataDir: /${host}, binDir: /bin, supervisor: { start: [a], stop: [a], mask: [a], unmask: [a] } }`
  const yaml = `
repositories: { main: { type: folder, path: /main } }
encryption: { recipients: [age1x] }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources:
  shop: { driver: postgres-physical, connection: unused, repository: main, group: shop, host: east, stanza: shop, pgbackrestConfig: /east.conf }
failoverGroups:
  shop:
    database: { user: a, replicationUser: r, slot: s }
    primary: east
    sites: { ${site('east', (lost.address() as AddressInfo).port)}, ${site('west', await freePort())} }
    fence: [{ type: stop-instance }]`
  expect(await resolveRepositoryHost(parseConfig(yaml, 'holdfast.yaml'), 'shop')).toBe('west')
})
