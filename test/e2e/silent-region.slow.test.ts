/** Follows docs/two-regions.md on separate hosts, and lets one region go silent. `npm run disasters` has the other scenarios. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, expect, test } from 'vitest'
import { runScenario } from '../../scripts/disasters/scenarios.ts'
import { readBlock, startTestBed } from '../../scripts/disasters/setup.ts'
import { installHoldfast } from '../../scripts/package/install.ts'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { createRandom } from '../../scripts/rounds/random.ts'
import { lookUpProgram } from '../../scripts/toolbox/find.ts'
import { createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import { DISASTER_PROGRAMS } from '../../scripts/toolbox/programs.ts'

const canCreateHosts = process.getuid?.() === 0 && DISASTER_PROGRAMS.every(({ name }) => lookUpProgram(name))
const cleanup = createCleanup()
afterAll(cleanup.end)

test.runIf(canCreateHosts)(
  'passes the drill, recovers in west while east is silent, fences east when it returns, and exports its later writes',
  async () => {
    const dir = await createAccessibleTempDir('holdfast-disasters-')
    cleanup.add(() => rm(dir, { recursive: true, force: true }))
    const prefix = join(dir, 'package')
    await installHoldfast(prefix)
    const bed = await startTestBed({ dir, prefix, say: () => {} }, cleanup)
    await bed.hosts.control.shell(readBlock('holdfast drill run'))
    const exportedCommits = await runScenario('silent-region', { bed, random: createRandom(1), measure: () => {} })
    expect(exportedCommits).toBeGreaterThan(0)
  },
  1_500_000,
)
