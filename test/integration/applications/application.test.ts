/**
 * Tests stopping and starting dependent applications. kubectl and systemctl are fakes on PATH, because the test machine
 * has no cluster and no systemd.
 */
import { mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { delimiter, dirname, join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it, vi } from 'vitest'
import { openApplication } from '../../../src/applications/application.ts'
import { applicationSchema } from '../../../src/config/schema.ts'

const FAKES = join(import.meta.dirname, '../../support/fakes')
const { signal } = new AbortController()
let dir: string
let file: string
beforeEach(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-applications-'))
  file = join(dir, 'state')
  vi.stubEnv('PATH', [FAKES, dirname(process.execPath), process.env['PATH']].join(delimiter))
  vi.stubEnv('FAKE_STATE', file)
})
afterEach(async () => {
  vi.unstubAllEnvs()
  await rm(dir, { recursive: true, force: true })
})

const set = (state: object) => writeFile(file, JSON.stringify(state))
const state = async () => JSON.parse(await readFile(file, 'utf8')) as Record<string, unknown>
const open = (config: object) => openApplication(applicationSchema.parse(config))

describe('a Kubernetes workload', () => {
  const API = { type: 'kubernetes', workload: 'deployment/mind-api', namespace: 'mind-production', timeout: '10s' }
  const five = { workload: 'deployment/mind-api', namespace: 'mind-production', replicas: 5, running: 5 }

  it('is scaled to zero on stop and back to its previous replica count on start', async () => {
    await set(five)
    const api = open(API)
    const before = await api.inspect(signal)
    await api.stop(signal)
    expect(await state()).toMatchObject({ replicas: 0, running: 0 })
    await api.start(before, signal)
    expect(await state()).toMatchObject({ replicas: 5, running: 5 })
    expect(await readFile(`${file}.log`, 'utf8')).toContain('rollout status deployment/mind-api')
  })

  it('has stopped only when its terminating pods are gone', async () => {
    await set({ ...five, running: 0, terminating: 1 })
    await open(API).stop(signal)
    expect(await state()).toMatchObject({ terminating: 0 })
  })

  it('stays at zero replicas if it had none before', async () => {
    await set({ ...five, replicas: 0, running: 0 })
    const api = open(API)
    const before = await api.inspect(signal)
    await api.stop(signal)
    await api.start(before, signal)
    expect(await state()).toMatchObject({ replicas: 0 })
  })

  it('fails inspection with an error that names the namespace if it does not exist there', async () => {
    await set(five)
    await expect(open({ ...API, namespace: 'mind-staging' }).inspect(signal)).rejects.toThrow(/mind-staging/)
  })
})

describe('a systemd unit', () => {
  const UNIT = { type: 'systemd', unit: 'resonant-api' }

  it('is stopped, and started again if it was running', async () => {
    await set({ 'resonant-api': 'active' })
    const api = open(UNIT)
    const before = await api.inspect(signal)
    await api.stop(signal)
    expect(await state()).toEqual({ 'resonant-api': 'inactive' })
    await api.start(before, signal)
    expect(await state()).toEqual({ 'resonant-api': 'active' })
  })

  it('is not started if it was not running before', async () => {
    await set({ 'resonant-api': 'inactive' })
    const api = open(UNIT)
    await api.start(await api.inspect(signal), signal)
    expect(await state()).toEqual({ 'resonant-api': 'inactive' })
  })

  it('causes CHECK_FAILED if it is active again after the stop', async () => {
    await set({ 'resonant-api': 'active', 'resonant-api.restarts': true })
    await expect(open(UNIT).stop(signal)).rejects.toThrow('The stop command succeeded, but resonant-api is active')
  })

  it('causes CHECK_FAILED if it does not start', async () => {
    await set({ 'resonant-api': 'active', 'resonant-api.fails': true })
    await expect(open(UNIT).start({ running: true }, signal)).rejects.toMatchObject({
      code: 'CHECK_FAILED',
      object: 'resonant-api',
    })
  })
})

describe('an application with custom commands', () => {
  const commands = () => ({
    type: 'command',
    stop: ['rm', '-f', join(dir, 'up')],
    start: ['touch', join(dir, 'up')],
    running: ['test', '-e', join(dir, 'up')],
  })

  it('is stopped, started and inspected with those commands', async () => {
    const api = open(commands())
    expect(await api.inspect(signal)).toEqual({ running: false })
    await api.start({ running: true }, signal)
    expect(await api.inspect(signal)).toEqual({ running: true })
    await api.stop(signal)
    await api.stop(signal)
    expect(await api.inspect(signal)).toEqual({ running: false })
  })

  it('causes CHECK_FAILED if a command succeeds without effect', async () => {
    const api = open({ ...commands(), stop: ['true'], start: ['true'] })
    await expect(api.start({ running: true }, signal)).rejects.toThrow(
      'The start command succeeded, but the application is stopped',
    )
    await writeFile(join(dir, 'up'), '')
    await expect(api.stop(signal)).rejects.toThrow('The stop command succeeded, but the application is running')
  })

  it('is not taken for stopped if the shell cannot find the program of its status command', async () => {
    await expect(open({ ...commands(), running: ['sh', '-c', 'no-such-program'] }).inspect(signal)).rejects.toThrow(
      'not found',
    )
  })

  it('is assumed to be running if it has no status command', async () => {
    const { running: _, ...blind } = commands()
    expect(await open(blind).inspect(signal)).toEqual({ running: true })
  })
})
