/** Tests on a real server that `restore.connection` also works for a driver other than PostgreSQL's. */
import { expect, it, onTestFinished } from 'vitest'
import { startRedis } from '../../../scripts/toolbox/redis.ts'
import { parseConfig } from '../../../src/config/load.ts'
import { openServices } from '../../../workers/services.ts'
import { contextFor } from '../../conformance/driver.ts'
import { ask } from '../../support/redis.ts'

it('logs in with restore.connection only if the driver is opened for a restore', async () => {
  const server = await startRedis()
  onTestFinished(() => server.stop())
  await ask(server.url, 'ACL', 'SETUSER', 'reader', 'on', '>weak', '+ping')
  await ask(server.url, 'ACL', 'SETUSER', 'admin', 'on', '>very strong', '~*', '+@all')
  const restore = { connection: "username=admin password='very strong'" }
  const config = {
    repositories: { hot: { type: 'folder', path: server.dir } },
    encryption: { recipients: ['age1x'] },
    signing: { keyId: 'k', publicKeys: { k: 'k' } },
    sources: {
      cache: { driver: 'redis', repository: 'hot', url: server.url, username: 'reader', password: 'weak', restore },
    },
  }
  const services = openServices(parseConfig(JSON.stringify(config), 'holdfast.yaml'))
  const [forBackup, forRestore] = [await services.driver('cache'), await services.driver('cache', undefined, {})]
  await expect(forBackup.inPlace?.fingerprint(contextFor())).rejects.toThrow('NOPERM')
  expect(await forRestore.inPlace?.fingerprint(contextFor())).toEqual(expect.any(String))
})
