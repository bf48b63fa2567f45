/** Runs the driver contract against Vault and OpenBao, with a source server and a scratch server for verification. */
import { mkdtemp, readdir, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { describeDriver, type DriverHarness } from '../../conformance/driver.ts'
import {
  requestVault,
  backupToken,
  contentsOfVault,
  fillVault,
  isSealed,
  openVault,
  scratchFor,
  unseal,
  vaultConfig,
  vaultDriver,
  type VaultProgram,
  VAULTS,
} from '../../support/vault.ts'

async function openHarness(program: VaultProgram): Promise<DriverHarness> {
  const [source, scratch] = await Promise.all([openVault(undefined, program), openVault(undefined, program)])
  await fillVault(source)
  const config = vaultConfig(source.url, await backupToken(source), { scratch: scratchFor(source, scratch) })
  const scratchRoot = await mkdtemp(join(tmpdir(), 'holdfast-scratch-'))
  // The scratch server is unsealed with the keys of the source. Verification seals it again.
  const onScratch = (method: string, path: string, body?: object) => async () => {
    await unseal(scratch.url, source.keys)
    await requestVault(scratch.url, source.rootToken, method, path, body)
  }
  return {
    driver: vaultDriver(config),
    scratchRoot,
    state: () => contentsOfVault(source),
    leftovers: async () => [],
    // If left unsealed, the scratch server would be a second Vault that serves the secrets of the source.
    alive: async (dir) => (await readdir(dir).catch(() => [])).length > 0 || !(await isSealed(scratch.url)),
    leaks: async () => ((await isSealed(scratch.url)) ? [] : ['open']),
    checks: {
      holds: { name: 'the password of orders', read: 'secret/data/db/orders', exists: true },
      red: [
        { name: 'no such secret', read: 'secret/data/nope', exists: true },
        { name: 'it is there', read: 'secret/data/api', exists: false },
        { name: 'cannot be asked', read: 'sys/unheard-of/%', exists: true },
      ],
    },
    tamperings: [
      {
        name: 'a missing secret',
        change: onScratch('DELETE', 'secret/metadata/api'),
        undo: onScratch('POST', 'secret/data/api', { data: {} }),
        red: /^keys of secret/,
      },
      {
        name: 'an added secret',
        change: onScratch('POST', 'team/apps/data/more', { data: {} }),
        undo: onScratch('DELETE', 'team/apps/metadata/more'),
        red: /^keys of team/,
      },
      {
        name: 'an added way to log in',
        change: onScratch('POST', 'sys/auth/userpass', { type: 'userpass' }),
        undo: onScratch('DELETE', 'sys/auth/userpass'),
        red: /^auth methods$/,
      },
    ],
    async close() {
      await Promise.all([source.stop(), scratch.stop()])
      await rm(scratchRoot, { recursive: true, force: true })
    },
  }
}

for (const program of VAULTS) describeDriver(`vault (${program})`, () => openHarness(program))
