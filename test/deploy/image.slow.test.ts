/**
 * Builds the Dockerfile with Podman, and starts docker-compose.yml with Docker Compose. The base images are stand-ins,
 * and the image has only Debian's PostgreSQL, so that the test needs neither a registry nor PostgreSQL's own packages.
 * The GitHub workflow builds the real image.
 */
import { mkdir, mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { findProgram, lookUpProgram } from '../../scripts/toolbox/find.ts'
import { ensureNodeStandIn, openPodman, type Podman } from '../../scripts/toolbox/podman.ts'
import { listRequiredTools } from '../../src/monitoring/doctor/tools.ts'
import { loadConfig } from '../../src/config/load.ts'
import { run } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'

const ROOT = join(import.meta.dirname, '../..')
const IMAGE = 'docker.io/library/holdfast'
const WAIT = { timeout: 240_000, interval: 1_000 }

describe.skipIf(process.getuid?.() !== 0 || !['podman', 'mmdebstrap', 'docker-compose'].every(lookUpProgram))(
  'the image',
  () => {
    let dir: string
    let podman: Podman

    /**
     * Removes everything but the base images from Podman's storage, which is in the cache directory and outlives a
     * killed test run.
     */
    async function removeImageAndContainers(): Promise<void> {
      await podman?.run('image', 'rm', '--force', '--ignore', IMAGE)
      await podman?.run('image', 'prune', '--force', '--external')
    }

    beforeAll(async () => {
      dir = await mkdtemp(join(tmpdir(), 'image-'))
      podman = await openPodman(dir)
      await removeImageAndContainers()
      const [node = '', debian = '', temporal = ''] =
        (await readFile(join(ROOT, 'Dockerfile'), 'utf8')).match(/docker\.io\/\S+/g) ?? []
      await ensureNodeStandIn(podman, node)
      await podman.run('tag', node, debian)
      // The real program is mounted over this file, because copying it into each layer would take long.
      await podman.ensureImage(temporal, async (root) => {
        await mkdir(join(root, 'usr/local/bin'), { recursive: true })
        await writeFile(join(root, 'usr/local/bin/temporal'), '', { mode: 0o755 })
      })
      // Without --layers=false, Podman would archive the result of every step for a cache that is never used.
      const options = ['--pull-never', '--layers=false', '--network=host', '--build-arg', 'POSTGRES_VERSIONS=17']
      await podman.run('build', ...options, '--tag', IMAGE, ROOT)
    }, 1_800_000)
    afterAll(async () => {
      await removeImageAndContainers().finally(() => rm(dir, { recursive: true, force: true }))
    })

    it('runs without root, and has the programs that the example configurations need', async () => {
      const examples = ['meridian', 'mind-v5', 'mnx-event-store', 'resonant-genesis']
      const configs = await Promise.all(
        examples.map((name) => loadConfig(join(ROOT, 'examples', name, 'holdfast.yaml'))),
      )
      const tools = await Promise.all(configs.map((config) => listRequiredTools(config, '/usr/lib/postgresql/17/bin')))
      // FalkorDB's programs come from its own image, and a container has no systemd.
      const programs = tools.flat().flatMap(({ program }) => (/falkordb|systemctl/.test(program) ? [] : program))
      expect(programs).toEqual(expect.arrayContaining(['pgbackrest', 'nats-server', 'kubectl']))
      const script = 'id -u; for program; do command -v "$program" >/dev/null || echo "$program is missing"; done'
      const { stdout } = await podman.run(
        'run',
        '--rm',
        '--network=none',
        '--entrypoint=sh',
        IMAGE,
        '-c',
        script,
        'sh',
        ...programs,
      )
      expect(stdout).toBe('999\n')
    })

    it('has pgvector and PostGIS', async () => {
      const files = ['postgis', 'vector'].map((name) => `/usr/share/postgresql/17/extension/${name}.control`)
      expect((await podman.run('run', '--rm', '--network=none', '--entrypoint=ls', IMAGE, ...files)).stdout).toBe(
        `${files.join('\n')}\n`,
      )
    })

    it('docker compose up ends with the page, the schedules and a verified backup, and keeps them', {
      timeout: 900_000,
    }, async () => {
      const engine = await podman.serve()
      const override = join(dir, 'override.json')
      await writeFile(
        override,
        JSON.stringify({
          services: { server: { volumes: [`${findProgram('temporal')}:/usr/local/bin/temporal:ro`] } },
        }),
      )
      const files = ['--file', join(ROOT, 'docker-compose.yml'), '--file', override]
      const env = { DOCKER_HOST: engine.dockerHost, DOCKER_API_VERSION: '1.41', DOCKER_CONFIG: dir }
      const compose = async (...args: string[]) =>
        (await run({ program: findProgram('docker-compose'), args: [...files, ...args], env })).stdout
      onTestFinished(async () => void (await compose('down', '--volumes').finally(engine.stop)))
      const onHost = async (...args: string[]) =>
        (await run({ program: 'nsenter', args: ['--target', `${engine.pid}`, '--net', ...args] })).stdout
      // Not through the API, where each call would leave a process behind for five minutes.
      const holdfast = async (...args: string[]) =>
        JSON.parse((await podman.run('exec', 'holdfast-server-1', 'holdfast', '--json', ...args)).stdout)

      const up = async () => {
        let isDone = false
        const started = compose('up', '--no-build', '--wait').finally(() => {
          isDone = true
        })
        // Without systemd, Podman does not run health checks by itself.
        const runHealthChecks = async () => {
          for (const name of ['sample', 'server'])
            await podman.run('healthcheck', 'run', `holdfast-${name}-1`).catch(() => {})
          return isDone
        }
        await Promise.all([
          started,
          until(runHealthChecks, { timeoutMs: 240_000, everyMs: 2_000, label: 'the services' }),
        ]).catch(async (cause: unknown) => {
          throw new Error(await compose('logs'), { cause })
        })
      }
      await up()
      await expect.poll(() => compose('logs', 'server'), WAIT).toContain('shop: the first backup is verified')
      expect(await compose('logs', 'server')).not.toContain('sign-in/link')
      // Temporal and restored data use the same sandbox.
      expect(await compose('logs', 'server')).toContain('only for this user and root')
      const { url: link } = await holdfast('sign-in')
      expect(link).toContain('https://localhost:8600/sign-in/link')
      expect(await onHost('curl', '--fail', '--silent', '--insecure', link)).toContain('Sign in')
      expect(await holdfast('apply', '--dry-run')).toMatchObject({
        create: [],
        unchanged: expect.arrayContaining([expect.stringContaining('/shop/')]),
      })
      expect((await compose('ps', '--format', '{{.Ports}}')).trim()).toBe('127.0.0.1:8600->8600/tcp')

      await compose('down')
      await up()
      expect(await holdfast('verify', 'shop')).toMatchObject({ ok: true, depth: 'full' })
    })
  },
)
