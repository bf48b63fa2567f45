/** Takes a cold snapshot in a process that the test kills midway. Arguments: the configuration as JSON and the recovery point's id. */
import { createDriver } from '../../src/drivers/raft-cluster/driver.ts'
import { raftClusterSource } from '../../src/drivers/raft-cluster/config.ts'

const [, , config = '{}', id = ''] = process.argv
const driver = await createDriver(raftClusterSource.parse(JSON.parse(config)), { source: 'orders' })
await driver.snapshot?.({ signal: new AbortController().signal, onProgress() {} }, { id, kind: 'full', attempt: 1 })
