/** Runs the examples in the READMEs of the files and command drivers verbatim. */
import { randomBytes } from 'node:crypto'
import { copyFile, mkdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { parse } from 'yaml'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import {
  runLedger,
  ledgerCommandLine,
  ledgerCommands,
  ledgerContents,
  TOKEN,
} from '../../../scripts/sources/command.ts'
import { listManualSteps, restoreFiles } from '../../../src/restore/download/plain-files.ts'
import { sourceSchema } from '../../../src/config/schema.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { commandSource } from '../../../src/drivers/command/config.ts'
import { driver as commandDriver } from '../../../src/drivers/command/driver.ts'
import { filesSource } from '../../../src/drivers/files/config.ts'
import { driver as filesDriver } from '../../../src/drivers/files/driver.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { run } from '../../../src/util/process/run.ts'
import { quoteShellArg } from '../../../src/core/shell.ts'
import { nextRequest, openTestSource, takePoint } from '../../conformance/driver.ts'
import { dir, repository, root, useFolder } from '../../support/files/in-place.ts'
import { describeTree, fillTree, waitUntilSettled } from '../../support/files/tree.ts'
import { commandOf } from '../../support/format.ts'

const readmes = {
  files: await readFile('docs/drivers/files.md', 'utf8'),
  command: await readFile('docs/drivers/command.md', 'utf8'),
}
const blocks = (readme: keyof typeof readmes, mark: string) =>
  [...readmes[readme].matchAll(new RegExp(`\`\`\`${mark}\n([^]*?)\`\`\``, 'g'))].map(([, text]) => text ?? '')

useFolder()

const shell = (script: string, env: Record<string, string> = {}) =>
  run({ program: 'bash', args: ['-e', '-o', 'pipefail', '-c', script], cwd: dir, env }, { timeoutMs: 60_000 })

/** Writes the stored objects and the age identity to the test directory, for a restore without Holdfast. */
async function fetchAll(manifest: Manifest): Promise<void> {
  for (const { key } of manifest.artifacts) {
    const chunks: Buffer[] = []
    for await (const chunk of await repository.store.get(key)) chunks.push(Buffer.from(chunk as Buffer))
    await writeFile(join(dir, key.slice(key.lastIndexOf('/') + 1)), Buffer.concat(chunks))
  }
  await writeFile(join(dir, 'identity.txt'), await readFile(repository.identity.file))
}

it.each(['files', 'command'] as const)('the README of the %s driver shows valid configurations', (readme) => {
  const examples = blocks(readme, 'yaml')
  expect(examples.length).toBeGreaterThan(0)
  for (const example of examples) {
    const { sources } = parse(example) as { sources: Record<string, unknown> }
    for (const source of Object.values(sources)) expect(sourceSchema.parse(source)).toMatchObject({ driver: readme })
  }
})

it('the documented commands restore a tree and its index with age, zstd and tar', async () => {
  await fillTree(root)
  const driver = openTestSource(filesDriver, filesSource.parse({ driver: 'files', repository: 'hot', root }))
  // The archive has several segments, and one of them is not compressed.
  await writeFile(join(root, 'noise'), randomBytes(9 * 1024 * 1024))
  await waitUntilSettled(root)
  const full = await takePoint(driver, repository, nextRequest())
  expect(full.artifacts.length).toBeGreaterThan(2)
  await expectManualRestore(full)
  await writeFile(join(root, 'logs/app.log'), 'rotated')
  const delta = await takePoint(driver, repository, { ...nextRequest(), base: full })
  expect(delta.parents).toEqual([full.id])
  await expectManualRestore(delta)
})

/**
 * Restores the recovery point by following docs/format.md and the README, and by the commands that an offline restore
 * prints.
 */
async function expectManualRestore(manifest: Manifest): Promise<void> {
  const folder = join(dir, manifest.id)
  await mkdir(join(folder, 'data/tree.tar'), { recursive: true })
  for (const { key } of manifest.artifacts)
    await writeFile(join(dir, ...key.split('/').slice(3)), await repository.store.get(key))
  await writeFile(join(folder, 'manifest.json'), JSON.stringify(manifest))
  await copyFile(repository.identity.file, join(folder, 'identity.txt'))
  await shell([`cd ${manifest.id}`, await commandOf('unpack'), blocks('files', 'sh restore')[0] ?? 'exit 1'].join('\n'))
  const expected = await describeTree(root)
  expect(await describeTree(join(folder, 'restored'))).toBe(expected)
  const lines = (await readFile(join(folder, 'plain/index.jsonl'), 'utf8')).trimEnd().split('\n')
  expect(lines.length).toBe(expected.trimEnd().split('\n').length)

  const into = join(folder, 'offline')
  const source = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
  const { files, next } = await restoreFiles(manifest, source, { into, onProgress: () => {} })
  expect(files).toEqual([join(into, 'tree.tar'), join(into, 'index.jsonl')])
  await shell(next.join('\n'))
  expect(await describeTree(join(into, 'tree'))).toBe(expected)
}

it.runIf(lookUpProgram('gpg') !== undefined)(
  'the documented commands restore a GPG-encrypted tree with the keyring',
  async () => {
    await fillTree(root)
    const home = join(dir, 'g')
    await mkdir(home, { mode: 0o700 })
    const env = { GNUPGHOME: home }
    try {
      await run({
        program: 'gpg',
        args: ['--batch', '--passphrase', '', '--quick-generate-key', 'team@x.org', 'default', 'default', 'never'],
        env,
      })
      const driver = openTestSource(
        filesDriver,
        filesSource.parse({ driver: 'files', repository: 'hot', root, gpg: { recipients: ['team@x.org'], home } }),
      )
      const manifest = await takePoint(driver, repository, nextRequest())
      await fetchAll(manifest)
      await mkdir(join(dir, 'restored'))
      await shell(blocks('files', 'sh gpg')[0] ?? 'exit 1', env)
      expect(await describeTree(join(dir, 'restored'))).toBe(await describeTree(root))
      const source = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
      for (const artifact of manifest.artifacts) await source.toFile(artifact, join(dir, artifact.part))
      await shell(listManualSteps(manifest, dir).join('\n'), env)
      expect(await describeTree(join(dir, 'tree'))).toBe(await describeTree(root))
    } finally {
      await run({ program: 'gpgconf', args: ['--kill', 'all'], env })
    }
  },
)

it('the documented commands pipe a command backup into the restore program of the store', async () => {
  await runLedger('init', root)
  const commands = ledgerCommands(root)
  const driver = openTestSource(
    commandDriver,
    commandSource.parse({ driver: 'command', repository: 'hot', commands, env: { LEDGER_WORD: 'word' } }),
    {
      source: 'ledger',
      secret: async () => TOKEN,
    },
  )
  const manifest = await takePoint(driver, repository, nextRequest())
  await fetchAll(manifest)
  await mkdir(join(dir, 'scratch'))
  const program = ledgerCommandLine('restore', root).map(quoteShellArg).join(' ')
  const [byHand = 'exit 1'] = blocks('command', 'sh restore')
  await shell(byHand.replace('/opt/ledger/bin/ledger restore', program))
  expect(await ledgerContents(join(dir, 'scratch'))).toBe(await ledgerContents(root))
  expect(listManualSteps(manifest, dir)[0]).toContain(`< ${join(dir, 'data')}`)
})

it('the Elasticsearch example is valid bash syntax', async () => {
  const [script = ''] = blocks('command', 'sh elasticsearch')
  await writeFile(join(dir, 'es'), script)
  await run({ program: 'bash', args: ['-n', join(dir, 'es')] })
})
