/** An installation with two folder repositories, to whose audit log a test appends records of any date. */
import { mkdir, mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { onTestFinished } from 'vitest'
import { createProgram } from '../../src/cli/program.ts'
import { loadConfig } from '../../src/config/load.ts'
import type { NewAuditRecord } from '../../src/repository/catalog/audit-log.ts'
import { createFolderStore } from '../../src/repository/stores/folder/store.ts'
import { encodeRepositoryId, REPOSITORY_ID_KEY } from '../../src/repository/stores/repository-id.ts'
import { openServices } from '../../workers/services.ts'
import { catalogOn, SIGNING } from './catalog.ts'
import { catchStreams } from './cli-streams.ts'

export const WRITER = 'worker-1_11111111'
const HOT_ID = '11111111-1111-4111-8111-111111111111'

/** Creates the installation, and removes it after the test. `sections` replace those of the default configuration. */
export async function createAuditFixture(sections: object = {}) {
  const dir = await mkdtemp(join(tmpdir(), 'hf-audit-'))
  onTestFinished(() => rm(dir, { recursive: true, force: true }))
  for (const name of ['hot', 'dr']) await mkdir(join(dir, name))
  const [hot, dr] = [await createFolderStore(join(dir, 'hot')), await createFolderStore(join(dir, 'dr'))]
  await hot.put(REPOSITORY_ID_KEY, encodeRepositoryId(HOT_ID), { ifAbsent: true })
  const file = join(dir, 'holdfast.yaml')
  const configure = async (changed: object) => {
    const defaults = {
      repositories: {
        hot: { type: 'folder', path: join(dir, 'hot'), id: HOT_ID },
        dr: { type: 'folder', path: join(dir, 'dr') },
      },
      encryption: { recipients: ['age1unused'] },
      signing: { keyId: SIGNING.keyId, publicKeys: { [SIGNING.keyId]: SIGNING.publicKey } },
      sources: { orders: { driver: 'files', root: '/etc', repository: 'hot' } },
    }
    await writeFile(file, JSON.stringify({ ...defaults, ...sections, ...changed }))
    return loadConfig(file)
  }
  let runs = 0
  return {
    dir,
    hot,
    dr,
    configure,
    config: await configure({}),
    /** Appends the record of a successful run on `orders`, unless `fields` say otherwise. */
    async append(at: string, workflow: string, fields: Partial<NewAuditRecord> = {}) {
      const runId = `run-${++runs}`
      const defaults = { subject: 'orders', workflowId: `${workflow}/${runId}`, runId, outcome: 'success', report: {} }
      await catalogOn(hot).appendAuditRecord(WRITER, {
        at: new Date(at).toISOString(),
        workflow,
        ...defaults,
        ...fields,
      })
    },
    async holdfast(...args: string[]) {
      const streams = catchStreams()
      const unused = () => Promise.reject(new Error('started'))
      const code = await createProgram({ serve: unused, up: unused, openServices }, streams).run([
        '--config',
        file,
        ...args,
      ])
      return { code, stdout: streams.stdout, stderr: streams.stderr }
    },
  }
}
