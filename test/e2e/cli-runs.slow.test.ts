/** Tests CLI output about runs and namespaces against a Temporal server without workers. */
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import type { Client } from '@temporalio/client'
import { NativeConnection } from '@temporalio/worker'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { startTemporal, type TemporalServer } from '../../scripts/toolbox/temporal.ts'
import { connectClient, missingNamespace } from '../../src/util/network/temporal-connection.ts'
import { answer, holdfast, refusal } from '../support/cli.ts'

let server: TemporalServer
let client: Client
let dir: string

beforeAll(async () => {
  server = await startTemporal()
  client = await connectClient(server)
  dir = await mkdtemp(join(tmpdir(), 'holdfast-cli-runs-'))
  for (const namespace of ['default', 'defalt']) await writeFile(fileOf(namespace), configOf(namespace))
})
afterAll(async () => {
  await client?.connection.close()
  await server?.stop()
  if (dir) await rm(dir, { recursive: true, force: true })
})

const fileOf = (namespace: string) => join(dir, `${namespace}.yaml`)
const configOf = (namespace: string) => `
temporal: { address: "${server.address}", namespace: ${namespace} }
repositories: {}
encryption: { recipients: [age1x] }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources: {}
`

describe('a missing Temporal namespace', () => {
  const made = 'temporal operator namespace create --namespace defalt'

  it.each([['status'], ['apply'], ['backup', 'orders']])(
    'is reported by %s, with the command that creates it',
    async (...words) => {
      expect(await refusal(['--config', fileOf('defalt'), ...words])).toMatchObject({
        code: 'CONFIG_INVALID',
        object: 'temporal.namespace',
        message: expect.stringContaining('"defalt"'),
        next: expect.stringContaining(made),
      })
    },
  )

  it('makes the worker exit with CONFIG_INVALID', async () => {
    const { code, stderr } = await holdfast(['--config', fileOf('defalt'), 'worker', '--roles', 'data'])
    expect([code, stderr]).toEqual([2, expect.stringMatching(/^CONFIG_INVALID: .*"defalt"/)])
    expect(stderr).toContain(made)
  })

  it("is recognized in the error of a worker's connection", async () => {
    const connection = await NativeConnection.connect({ address: server.address })
    const describing = connection.workflowService.describeNamespace({ namespace: 'defalt' })
    const error = await describing.then(() => undefined, missingNamespace).finally(() => connection.close())
    expect(error).toMatchObject({ code: 'CONFIG_INVALID', next: expect.stringContaining(made) })
  })

  it('is reported by doctor', async () => {
    const { checks } = await answer<{ checks: { ok: boolean; detail: string; next: string }[] }>(
      ['--config', fileOf('defalt'), 'doctor', '--only', 'temporal'],
      3,
    )
    expect(checks.filter(({ ok }) => !ok)).toMatchObject([
      { detail: expect.stringContaining('no namespace "defalt"'), next: expect.stringContaining(made) },
    ])
  })
})

/** The value of COMMAND_TYPE_FAIL_WORKFLOW_EXECUTION in the Temporal API. */
const FAIL_WORKFLOW = 5

describe('status of an unsuccessful run', () => {
  /** Fails a workflow through the raw API. No worker runs, so the CLI output can only come from the Temporal server. */
  async function failed(workflowId: string): Promise<void> {
    const queue = { name: 'nobody' }
    await client.workflow.start('backup', { taskQueue: queue.name, workflowId, args: [{}] })
    const { workflowService } = client
    const poll = () => workflowService.pollWorkflowTaskQueue({ namespace: 'default', taskQueue: queue })
    const { taskToken } = await client.connection.withDeadline(Date.now() + 30_000, poll)
    const info = {
      type: 'STORE_DENIED',
      nonRetryable: true,
      details: {
        payloads: [
          client.options.loadedDataConverter.payloadConverter.toPayload({
            reason: 'the store refuses',
            object: 'hot',
            next: 'give the key',
          }),
        ],
      },
    }
    const failure = { message: 'the store refuses. Next: give the key', applicationFailureInfo: info }
    await workflowService.respondWorkflowTaskCompleted({
      namespace: 'default',
      taskToken,
      commands: [{ commandType: FAIL_WORKFLOW, failWorkflowExecutionCommandAttributes: { failure } }],
    })
  }

  it('shows the error and the next step, even if no worker is running', async () => {
    await failed('backup/failed')
    const args = ['--config', fileOf('default'), 'run', 'show', 'backup/failed']
    const { failure } = await answer<{ failure: object }>(args)
    expect(failure).toMatchObject({
      code: 'STORE_DENIED',
      message: 'the store refuses',
      next: 'give the key',
      object: 'hot',
    })
    const { stdout } = await holdfast(args)
    expect(stdout).toMatch(
      /^backup\/failed: FAILED.*\nstarted by .*\nSTORE_DENIED: the store refuses\nnext: give the key\n/,
    )
  })

  it('shows the termination reason if an operator terminated the run', async () => {
    const run = await client.workflow.start('backup', { taskQueue: 'nobody', workflowId: 'backup/ended', args: [{}] })
    await run.terminate('not needed')
    const { failure } = await answer<{ failure: object }>([
      '--config',
      fileOf('default'),
      'run',
      'show',
      'backup/ended',
    ])
    expect(failure).toMatchObject({ code: 'CANCELLED', message: expect.stringContaining('not needed') })
  })
})
