/**
 * Runs the point-in-time recovery of examples/mind-v5 on a real PostgreSQL with pgBackRest. The test has no Kubernetes,
 * so kubectl is a fake, and pg_ctl stops and starts the server.
 */
import { readFile, writeFile } from 'node:fs/promises'
import { delimiter, dirname, join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { parse } from 'yaml'
import type { SampleSource } from '../../scripts/sources/sample.ts'
import { answer, holdfast } from '../support/cli.ts'
import { createPhysicalSource } from '../support/physical.ts'
import { openSourceStack } from '../support/source-stack.ts'

const EXAMPLE = join(import.meta.dirname, '../../examples/mind-v5/holdfast.yaml')
const FAKES = join(import.meta.dirname, '../support/fakes')

it('recovers to a time in place, with a safety backup, while the API is stopped', { timeout: 300_000 }, async () => {
  const { sources, applications } = parse(await readFile(EXAMPLE, 'utf8'))
  const physical = await createPhysicalSource({ live: true, keepTemplates: true })
  onTestFinished(() => physical.destroy())
  const { cluster, root } = physical
  await cluster.query('create table events as select 1 id')

  // The commands of the server write to the log of kubectl, which then shows the order of all of them.
  const stateFile = join(root, 'api.json')
  await writeFile(
    stateFile,
    JSON.stringify({ workload: 'deployment/mind-api', namespace: 'mind-production', replicas: 5, running: 5 }),
  )
  const { stanza, pgbackrestConfig, dataDir, service } = physical.config
  const logged = (action: 'stop' | 'start') => [
    ...['sh', '-c', `echo postgres ${action} >> "$0" && exec "$@"`, `${stateFile}.log`],
    ...(service?.[action] ?? []),
  ]
  const sample = {
    driver: 'postgres-physical',
    config: {
      ...sources.postgres,
      ...{ connection: '$' + '{env:MIND}', host: 'here', stanza, pgbackrestConfig, dataDir },
      service: { stop: logged('stop'), start: logged('start') },
    },
    env: {
      MIND: cluster.connection(),
      FAKE_STATE: stateFile,
      PATH: [FAKES, dirname(process.execPath), process.env['PATH']].join(delimiter),
    },
    close: async () => {},
  } as unknown as SampleSource
  const stack = await openSourceStack({ postgres: async () => sample }, { sections: { applications } })
  onTestFinished(() => stack.close())
  const cli = (...args: string[]) => ['--config', stack.configFile, ...args]

  await stack.run('backup', { source: 'postgres', kind: 'full' })
  await cluster.query('insert into events values (2)')
  const [now] = await cluster.query(
    `select to_char(clock_timestamp() at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') as time`,
  )
  await cluster.query('delete from events')

  const preview = await holdfast(cli('restore', 'postgres', '--in-place', '--time', String(now?.['time'])))
  const [, run = ''] = /holdfast run confirm (\S+) --preview 1/.exec(preview.stdout + preview.stderr) ?? []
  expect(await holdfast(cli('run', 'confirm', run, '--preview', '1'))).toMatchObject({ code: 0 })
  const { safetyBackup } = await stack.client.workflow.getHandle(run).result()

  expect(await cluster.query('select id from events order by id')).toEqual([{ id: 1 }, { id: 2 }])
  const { points } = await answer<{ points: { id: string; kind: string }[] }>(cli('point', 'list', 'postgres'))
  expect(points).toContainEqual(expect.objectContaining({ id: safetyBackup, kind: 'pre_restore' }))
  const log = await readFile(`${stateFile}.log`, 'utf8')
  const actions = [...new Set(log.match(/--replicas \d+|postgres (stop|start)/g))]
  expect(actions).toEqual(['--replicas 0', 'postgres stop', 'postgres start', '--replicas 5'])
})
