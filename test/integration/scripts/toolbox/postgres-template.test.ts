import { readdir, rm, chmod } from 'node:fs/promises'
import { expect, onTestFinished, test, vi } from 'vitest'
import { createCluster, createAccessibleTempDir } from '../../../../scripts/toolbox/postgres.ts'
import { TEMPLATES_VARIABLE } from '../../../../scripts/toolbox/postgres-template.ts'

test('clusters that are copied from one template start and have different system identifiers', async () => {
  const templates = await createAccessibleTempDir('holdfast-templates-')
  await chmod(templates, 0o1777)
  vi.stubEnv(TEMPLATES_VARIABLE, templates)
  onTestFinished(async () => {
    vi.unstubAllEnvs()
    await rm(templates, { recursive: true })
  })
  const readSystemId = async () => {
    const cluster = await createCluster()
    return cluster.query('select system_identifier from pg_control_system()').finally(cluster.destroy)
  }
  const [first, second] = await Promise.all([readSystemId(), readSystemId()])
  expect(first).not.toEqual(second)
  expect(await readdir(templates)).toHaveLength(1)
})
