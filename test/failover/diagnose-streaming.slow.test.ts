/** Tests the search for the reason why a real standby does not stream. */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, onTestFinished, test } from 'vitest'
import { createPair } from '../../scripts/toolbox/pair.ts'
import { diagnoseStreaming } from '../../src/failover/rebuild/diagnose-streaming.ts'
import { sideOf } from '../support/failback.ts'

test('reports a missing replication password and a stopped server, and nothing if the login works', async () => {
  const pair = await createPair({ dbname: 'shop' })
  onTestFinished(() => pair.destroy())
  const [east, west] = [sideOf(pair, pair.primary).site, sideOf(pair, pair.standby).site]
  expect(await diagnoseStreaming(west)).toBeUndefined()

  const rules = join(east.dataDir, 'pg_hba.conf')
  await writeFile(rules, `host replication all all scram-sha-256\n${await readFile(rules, 'utf8')}`)
  await pair.primary.query("alter role repl password 'repl-secret'; select pg_reload_conf()")
  await expect.poll(() => diagnoseStreaming(west)).toContain('no password supplied')

  const conninfo = `host=${east.address} port=${east.port} user=repl password=repl-secret`
  await pair.standby.query(`alter system set primary_conninfo = '${conninfo}'`)
  expect(await diagnoseStreaming(west)).toBeUndefined()

  await pair.standby.supervise('stop')
  await expect.poll(() => diagnoseStreaming(west)).toContain('is not running')
})
