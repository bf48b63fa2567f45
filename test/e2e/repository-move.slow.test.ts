/**
 * Tests `repository move` under a running `holdfast up`, from a folder to S3 and on to an SSH host, and
 * `init --repository`.
 */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { randomBytes } from 'node:crypto'
import { mkdir, mkdtemp, readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import { parseDocument } from 'yaml'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type S3Server, startS3 } from '../../scripts/toolbox/s3.ts'
import { startSsh } from '../../scripts/toolbox/ssh.ts'
import type { Overview } from '../../src/monitoring/status/health.ts'
import { answer, holdfast, OWN_PROCESS, refusal } from '../support/cli.ts'

const ENTRY = join(import.meta.dirname, '../../workers/holdfast.ts')
const WAIT = { timeout: 120_000, interval: 200 }

let dir: string
let s3: S3Server
let aws: Record<string, string>

beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-move-'))
  s3 = await startS3()
  await s3.createBucket('backups')
  const { accessKeyId, secretAccessKey, endpoint, caFile = '' } = s3
  aws = {
    AWS_ACCESS_KEY_ID: accessKeyId,
    AWS_SECRET_ACCESS_KEY: secretAccessKey,
    AWS_ENDPOINT_URL: endpoint,
    AWS_CA_BUNDLE: caFile,
  }
})
afterAll(async () => {
  await s3?.stop()
  await rm(dir, { recursive: true, force: true })
})

function start(args: string[], env: Record<string, string> = {}) {
  const child = spawn(process.execPath, [ENTRY, ...args], { env: { ...process.env, ...env } })
  const closed = once(child, 'close').then(([code]) => code)
  let output = ''
  for (const stream of [child.stdout, child.stderr])
    stream.on('data', (chunk) => {
      output += chunk
    })
  onTestFinished(async () => {
    child.kill()
    await closed
  })
  const waitFor = async (text: string) => {
    await expect.poll(() => output.includes(text) || child.exitCode !== null, WAIT).toBe(true)
    expect(output).toContain(text)
  }
  return { closed, output: () => output, waitFor }
}

it('moves all history while holdfast up takes a backup', { timeout: 400_000 }, async () => {
  const file = join(dir, 'holdfast.yaml')
  const config = ['--config', file]
  await answer(['init', '--no-connection', ...config])
  await mkdir(join(dir, 'data'))
  await writeFile(join(dir, 'data/large'), randomBytes(10 * 1024 * 1024))
  const gate = join(dir, 'gate')
  const commands = {
    backup: ['sh', '-c', `touch ${gate}.reached; until [ -e ${gate} ]; do sleep 0.1; done; echo data`],
    restore: ['sh', '-c', 'cat > "$HOLDFAST_DIR/data"'],
    verify: ['sh', '-c', 'grep -q data "$HOLDFAST_DIR/data" && echo ok contents'],
  }
  const document = parseDocument(await readFile(file, 'utf8'))
  document.setIn(['temporal', 'address'], `127.0.0.1:${await freePort()}`)
  document.set('archives', { log: { repository: 'hot' } })
  document.set('sources', {
    data: { driver: 'files', root: join(dir, 'data'), repository: 'hot', autoVerify: true, freshness: 'off' },
    gated: { driver: 'command', commands, repository: 'hot', autoVerify: true, freshness: 'off' },
  })
  await writeFile(file, String(document))
  await writeFile(join(dir, 'stale.yaml'), String(document))
  const up = start(['up', ...config, '--port', String(await freePort()), '--no-schedules'])
  await up.waitFor('Ctrl-C')
  await answer(['apply', ...config])
  const { id: base } = await answer<{ id: string }>(['backup', 'data', ...config])
  await answer(['point', 'hold', 'data', base, '--reason', 'test', ...config])
  await answer(['wal', 'push', 'log', file, ...config])

  const backup = answer<{ id: string }>(['backup', 'gated', ...config])
  await Promise.race([backup, expect.poll(() => readdir(dir), WAIT).toContain('gate.reached')])
  const move = start(['repository', 'move', 'hot', 's3://backups/moved', ...config], aws)
  await move.waitFor('Waiting for backup/gated')
  await writeFile(gate, '')
  const { id: during } = await backup
  expect(await move.closed, move.output()).toBe(3)
  expect(move.output()).toMatch(/holdfast up now uses the new store.*archive_command for log/s)
  const text = await readFile(file, 'utf8')
  expect(text).toContain('# stores the recovery points')
  expect(text).not.toContain(s3.secretAccessKey)
  const stalePush = await refusal(['wal', 'push', 'log', gate, '--config', join(dir, 'stale.yaml')])
  expect(stalePush.message).toContain('it has moved to s3://backups/moved')
  await rm(join(dir, 'repository/holdfast'), { recursive: true })

  const checkHistory = async () => {
    expect(await answer(['backup', 'data', ...config])).toMatchObject({ parents: [base] })
    expect((await holdfast(['point', 'list', 'gated', ...config])).stdout).toContain(during)
    const listed = (await holdfast(['point', 'list', 'data', '--json', ...config])).stdout
    expect(listed).toContain('"held": true')
    await answer(['wal', 'fetch', 'log', 'holdfast.yaml', join(dir, 'fetched'), ...config])
    await answer(['audit', 'verify', ...config])
    const { sources, reasons }: Overview = JSON.parse((await holdfast(['status', '--json', ...config])).stdout)
    expect([...reasons, ...sources.flatMap((source) => source.reasons)]).toEqual([])
  }
  await checkHistory()

  const ssh = await startSsh()
  onTestFinished(() => ssh.stop())
  await mkdir(join(dir, 'remote'))
  const settings = [
    '--setting',
    `identityFile=${ssh.identityFile}`,
    '--setting',
    `knownHostsFile=${ssh.knownHostsFile}`,
  ]
  await answer(
    ['repository', 'move', 'hot', `ssh://${ssh.user}@${ssh.host}:${ssh.port}${dir}/remote`, ...settings, ...config],
    3,
  )
  await checkHistory()
})

it('starts in a bucket, and writes nothing if the credentials are wrong', async () => {
  const config = ['--config', join(dir, 'new/holdfast.yaml')]
  const init = ['init', '--no-connection', '--repository', 's3://backups/new', ...config]
  expect(await refusal(init, { ...aws, AWS_SECRET_ACCESS_KEY: 'wrong-secret' })).toMatchObject({ code: 'STORE_DENIED' })
  const { repositoryId } = await answer(init, 0, aws)
  expect((await readdir(join(dir, 'new'))).sort()).toEqual(['holdfast.yaml', 'keys'])
  expect(await answer(['repository', 'attach', 'hot', ...config], 0, OWN_PROCESS)).toMatchObject({ id: repositoryId })
})
