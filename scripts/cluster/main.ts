/** `npm run cluster`: runs Holdfast with separate workers on a real Temporal cluster, and kills each part once. */
import { mkdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { formatErrorChain } from '../error-chain.ts'
import { createCleanup } from '../quickstart/stack.ts'
import { ensureToolbox } from '../toolbox/ensure.ts'
import { createAccessibleTempDir } from '../toolbox/postgres.ts'
import { QUICKSTART_PROGRAMS } from '../toolbox/programs.ts'
import { install } from './installation.ts'
import { checkInstallation, compareRecovery, killEachPart, measureIdleActions, startClient } from './scenario.ts'
import { buildTemporal, startTemporalCluster, TEMPORAL_VERSION } from './temporal-cluster.ts'

const USAGE = `npm run cluster [-- --idle-minutes 3]
Needs Go 1.26 to build Temporal ${TEMPORAL_VERSION} once. --idle-minutes 0 skips the count of the actions at rest.
`
const { values } = parseArgs({
  options: { 'idle-minutes': { type: 'string', default: '3' }, help: { type: 'boolean' } },
})
const idleMinutes = Number(values['idle-minutes'])
if (values.help || !(idleMinutes >= 0)) {
  process.stdout.write(USAGE)
  process.exit(values.help ? 0 : 2)
}

const say = (line: string) => void process.stdout.write(`${process.uptime().toFixed(0).padStart(5)} s  ${line}\n`)
const stopping = new AbortController()
const interrupted = Promise.withResolvers<never>()
for (const name of ['SIGINT', 'SIGTERM', 'SIGHUP'])
  process.on(name, () => {
    stopping.abort()
    interrupted.reject(new Error(`stopped by ${name}`))
  })
const cleanup = createCleanup()
const dir = await createAccessibleTempDir('hf-cluster-')

async function runScenario(): Promise<void> {
  const { signal } = stopping
  await ensureToolbox({ only: QUICKSTART_PROGRAMS, progress: say, signal })
  const programs = await buildTemporal(say, signal)
  await mkdir(join(dir, 'temporal'))
  const temporal = await startTemporalCluster(programs, join(dir, 'temporal'), cleanup)
  say(`Temporal ${TEMPORAL_VERSION} runs as four services on PostgreSQL, and requires client certificates`)

  const installation = await install({ temporal, dir, cleanup, signal, say })
  const bed = { temporal, installation, signal, say }
  await checkInstallation(bed)
  if (idleMinutes > 0) await measureIdleActions(bed, idleMinutes)

  const client = startClient(installation)
  await killEachPart(bed).finally(client.stop)
  await compareRecovery(bed, client.acknowledged)
}

const failure = await Promise.race([runScenario(), interrupted.promise]).then(() => undefined, formatErrorChain)
await cleanup.end()
if (!failure) await rm(dir, { recursive: true, force: true })
say(failure ? `FAILED: ${failure}\nThe logs are in ${dir}` : 'passed')
process.exit(failure ? 1 : 0)
