/**
 * Tests `holdfast service` under a real systemd, as a user without root who unpacked the archive in their home folder.
 */
import { glob, mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { installHoldfast } from '../../scripts/package/install.ts'
import { findProgram, lookUpProgram } from '../../scripts/toolbox/find.ts'
import { createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import { bootSystemdMachine, type SystemdMachine } from '../../scripts/toolbox/systemd-machine.ts'
import type { PointSummary } from '../../src/core/records/schemas.ts'
import { postponeInitSchedules } from '../support/postpone-schedules.ts'

const WAIT = { timeout: 300_000, interval: 3_000 }
/** Has the characters that the environment file must escape. */
const PASSWORD = 'a$b"c`d%e'
/** The space and the percent sign need escapes in the unit file. */
const FOLDER = '/home/ana/backup 100%'
const HOLDFAST = '/home/ana/.local/bin/holdfast'

let dir: string
let machine: SystemdMachine

async function shell(user: string, script: string): Promise<string> {
  const { exitCode, stdout, stderr } = await machine.shell(user, script)
  expect(exitCode, `${script}\n${stdout}${stderr}`).toBe(0)
  return `${stdout}${stderr}`.trim()
}
const asAna = (script: string) => shell('ana', `cd '${FOLDER}' && ${script}`)
const showUnit = (property: string, unit = 'holdfast') =>
  shell('root', `systemctl show ${unit} --value --property ${property}`)
const listPoints = async (): Promise<PointSummary[]> =>
  JSON.parse(await asAna('holdfast --json point list orders')).points
/** Much cheaper to poll than `listPoints`, which starts Node. */
const listManifests = () =>
  Array.fromAsync(glob('repository/**/orders/*/manifest.json', { cwd: join(machine.root, FOLDER) }))

describe.skipIf(process.getuid?.() !== 0 || !lookUpProgram('systemd-nspawn'))(
  'holdfast service',
  { timeout: 600_000 },
  () => {
    beforeAll(async () => {
      dir = await createAccessibleTempDir('holdfast-service-')
      const prefix = join(dir, 'prefix')
      await mkdir(prefix)
      await installHoldfast(prefix)
      machine = await bootSystemdMachine(dir, [
        `${prefix}:/home/ana/.local`,
        `${findProgram('temporal')}:/usr/local/bin/temporal`,
      ])
      await shell('root', 'useradd --shell /bin/bash ana && cp /etc/skel/.profile ~ana && chown ana: ~ana')
      await shell('root', `echo 'ana ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/ana`)
      const sql = `create role backup login bypassrls password '${PASSWORD}' in role pg_read_all_data; create table t as select 1 as id`
      await writeFile(join(machine.root, 'setup.sql'), sql)
      await shell('postgres', 'createdb orders && psql orders --file /setup.sql')
      await shell('ana', `mkdir '${FOLDER}'`)
      await asAna(`holdfast init --connection 'postgres://backup:${encodeURIComponent(PASSWORD)}@127.0.0.1:5432/'`)
      await asAna(`sed -i 's/{file:[^}]*postgres-password}/{env:ORDERS_PASSWORD}/' holdfast.yaml`)
      await postponeInitSchedules(join(machine.root, FOLDER, 'holdfast.yaml'))
    }, 1_200_000)
    afterAll(async () => {
      await machine?.stop()
      await rm(dir, { recursive: true, force: true })
    })

    it('changes nothing if a secret is missing from the environment', async () => {
      const { stderr } = await machine.shell('ana', `cd '${FOLDER}' && holdfast service install`)
      expect(stderr).toMatch(/^SECRET_MISSING: .* ORDERS_PASSWORD$/m)
      expect(await showUnit('LoadState')).toBe('not-found')
    })

    it('reports a service that fails to start, with its log', async () => {
      const script = `cd '${FOLDER}' && ORDERS_PASSWORD='${PASSWORD}' holdfast service install --port 5432`
      const { exitCode, stderr } = await machine.shell('ana', script)
      // Uninstall first, so that a failed assertion does not leave a restarting service to the next tests.
      expect(await asAna('holdfast service uninstall')).toContain('Removed the service holdfast')
      expect(exitCode, stderr).not.toBe(0)
      expect(stderr).toMatch(/failed to start[\s\S]*Cannot listen on 127.0.0.1:5432/)
      expect(await shell('root', 'stat --format "%U %a" /etc/holdfast/environment')).toBe('root 600')
    })

    it('takes over from a holdfast up in a terminal, and runs as the owner of the configuration under sudo', async () => {
      await asAna('(setsid holdfast up --no-schedules >up.log 2>&1 &)')
      await expect.poll(() => asAna('cat up.log'), WAIT).toContain('Ctrl-C')
      const output = await asAna(`sudo ${HOLDFAST} service install`)
      expect(output).toContain('Stopped the holdfast up that ran as process')
      expect(output).toContain('The service holdfast is ready. It runs as ana')
      expect(await showUnit('ActiveState')).toBe('active')
      expect(await shell('root', 'systemd-analyze verify --recursive-errors=no holdfast.service')).toBe('')
      expect(await shell('root', `cat /proc/${await showUnit('MainPID')}/status`)).toMatch(
        /^NoNewPrivs:\s+1\nSeccomp:\s+2$/m,
      )
      await expect
        .poll(() => shell('root', 'journalctl --unit holdfast'), WAIT)
        .toMatch(/orders: (the first backup is|cannot)/)
      expect(await listPoints()).toMatchObject([{ verified: true }])
      expect(await showUnit('NRestarts')).toBe('0')
      expect(await shell('root', 'journalctl --unit holdfast')).toContain('only for this user and root')
      expect(await asAna('holdfast status')).not.toContain('no sandbox')
      expect(await shell('root', 'journalctl; systemctl cat holdfast')).not.toMatch(/sign-in\/link|c.?`d/)
    })

    it('restarts after SIGKILL, and keeps a restored instance running and reachable', async () => {
      const socketDir = /\/[^\s"'=]+\/socket/.exec(await asAna('holdfast --json restore orders'))?.[0]
      const restarts = Number(await showUnit('NRestarts'))
      await shell('root', `kill -9 ${await showUnit('MainPID')}`)
      await expect
        .poll(async () => [Number(await showUnit('NRestarts')), await showUnit('ActiveState')], WAIT)
        .toEqual([restarts + 1, 'active'])
      expect(await asAna(`psql --host ${socketDir} --username postgres orders -Atc 'select id from t'`)).toBe('1')
    })

    it('starts after a reboot, even with an invalid configuration file, and takes a scheduled backup', async () => {
      const file = join(machine.root, FOLDER, 'holdfast.yaml')
      const valid = (await readFile(file, 'utf8')).replace(/(?<=logical: .*)daily \d\d:\d\d/, 'every 1m')
      await writeFile(file, valid)
      await expect.poll(() => shell('root', 'journalctl --unit holdfast'), WAIT).toContain('Reloaded')
      await writeFile(file, 'sources: [')
      await machine.reboot()
      const bootedAt = new Date().toISOString()
      expect(await showUnit('ActiveState')).toBe('active')
      const before = await listManifests()
      await expect.poll(listManifests, WAIT).toSatisfy((keys: string[]) => keys.some((key) => !before.includes(key)))
      await writeFile(file, valid)
      const listNewKinds = async () =>
        (await listPoints()).filter(({ createdAt }) => createdAt > bootedAt).map(({ kind }) => kind)
      await expect.poll(listNewKinds, WAIT).toContain('scheduled')
    })

    it('installs a worker as a service of its own, and removes the services without touching the backups', async () => {
      expect(await asAna('holdfast service install worker --roles data')).toContain(
        'The service holdfast-worker is ready',
      )
      expect(await showUnit('ExecStart', 'holdfast-worker')).toContain('worker --roles data')
      await asAna('holdfast service uninstall worker && holdfast service uninstall')
      expect([await showUnit('LoadState'), await showUnit('LoadState', 'holdfast-worker')]).toEqual([
        'not-found',
        'not-found',
      ])
      expect(await shell('root', 'cat /proc/[0-9]*/comm')).not.toMatch(/temporal|node|MainThread/)
      expect(await listPoints()).not.toEqual([])
    })
  },
)
