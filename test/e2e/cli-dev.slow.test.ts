/** Tests `holdfast init` followed by `holdfast dev`, which must stop everything that it started. */
import { mkdtemp, readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { connect } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { answer, interrupt, refusal } from '../support/cli.ts'

let dir: string
let config: string
let port: number
let uiPort: number
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-dev-test-'))
  config = join(dir, 'holdfast.yaml')
  port = await freePort()
  uiPort = await freePort()
})
afterAll(() => rm(dir, { recursive: true, force: true }))

const listens = (at: number) =>
  new Promise<boolean>((resolve) => {
    const socket = connect(at, '127.0.0.1')
    const end = (open: boolean) => {
      socket.destroy()
      resolve(open)
    }
    socket.once('connect', () => end(true)).once('error', () => end(false))
  })
const dev = () => ['dev', '--config', config, '--ui-port', String(uiPort)]

describe('holdfast dev', { timeout: 400_000 }, () => {
  it('runs Temporal, its UI and all worker roles, and cleans up on Ctrl-C', async () => {
    await answer(['init', '--no-connection', '--config', config])
    await writeFile(config, (await readFile(config, 'utf8')).replace('127.0.0.1:7233', `127.0.0.1:${port}`))
    const env = { TMPDIR: await mkdtemp(join(dir, 'tmp-')) }
    const { code, stdout, stderr } = await interrupt(['--json', ...dev()], /"roles"[\s\S]*\}/, {
      env,
      meanwhile: async (said) => {
        const { pageUrl, ...place } = JSON.parse(said) as { pageUrl: string }
        const uiUrl = `http://127.0.0.1:${uiPort}`
        expect(place).toEqual({ address: `127.0.0.1:${port}`, uiUrl, canAct: false, roles: 'control,data' })
        expect(await (await fetch(`${pageUrl}/healthz`)).json()).toEqual({ ok: true })
        const failing = async () => {
          const args = ['doctor', '--only', 'temporal', '--config', config]
          const { checks } = await answer<{ checks: { name: string; ok: boolean }[] }>(args, 3)
          return checks.filter(({ ok }) => !ok).map(({ name }) => name)
        }
        // Temporal lists a worker only after its first poll, which may happen after dev reports that it is ready.
        await expect.poll(failing, { timeout: 60_000, interval: 1_000 }).toEqual(['schedules'])
        expect(await refusal(dev())).toMatchObject({ code: 'BUSY', exitCode: 5, object: `127.0.0.1:${port}` })
        // The worker executes workflows: this error comes from the workflow itself.
        expect(await refusal(['point', 'list', 'nobody', '--config', config])).toMatchObject({ code: 'NOT_FOUND' })
        expect(await refusal(['backup', 'nobody', '--config', config])).toMatchObject({ code: 'NOT_FOUND', exitCode: 6 })
      },
    })
    expect(code, stderr).toBe(0)
    // Every log line is JSON, including those of the SDK.
    for (const line of stderr.trim().split('\n')) expect(JSON.parse(line)).toMatchObject({ level: expect.stringMatching(/warn|error/) })
    expect(stdout).toMatch(/^\{/)
    expect([await listens(port), await listens(uiPort)]).toEqual([false, false])
    expect(await readdir(env.TMPDIR)).toEqual([])
  })

  it('refuses to start if the Temporal address is not local', async () => {
    await writeFile(config, (await readFile(config, 'utf8')).replace(`127.0.0.1:${port}`, 'temporal.example.com:7233'))
    expect(await refusal(dev())).toMatchObject({ code: 'CONFIG_INVALID', exitCode: 2, next: expect.stringContaining('holdfast worker') })
  })
})
