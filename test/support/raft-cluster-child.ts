/**
 * Takes a cold snapshot in a process that the test kills midway. Arguments: the configuration as JSON and the recovery
 * point's id.
 */
import { driver } from '../../src/drivers/raft-cluster/driver.ts'
import { raftClusterSource } from '../../src/drivers/raft-cluster/config.ts'
import { createSilentContext } from '../../src/core/progress.ts'
import { openSource } from '../../src/drivers/source.ts'

const [, , json = '{}', id = ''] = process.argv
const config = raftClusterSource.parse(JSON.parse(json))
const source = openSource(driver(config), {
  source: 'orders',
  config,
  connection: '',
  secret: async () => '',
  orchestrator: { address: '', namespace: '' },
})
await source.snapshots?.create(createSilentContext(), { id, kind: 'full', attempt: 1 })
