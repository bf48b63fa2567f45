/** Compares the lazily built protobuf types with those that the Temporal SDK builds. */
import { createRequire } from 'node:module'
import protobuf from 'protobufjs/light.js'
import { expect, it } from 'vitest'
import { run } from '../../src/process/run.ts'
import { createLazyRoot } from '../../src/temporal/lazy-protobuf.ts'

const eager: protobuf.Root = createRequire(import.meta.url)('@temporalio/proto/protos/json-module.js')

const listTypes = (namespace: protobuf.NamespaceBase): protobuf.Type[] =>
  namespace.nestedArray.flatMap((member) => [
    ...(member instanceof protobuf.Type ? [member] : []),
    ...(member instanceof protobuf.Namespace ? listTypes(member) : []),
  ])

const describeFields = (type: protobuf.Type) =>
  type
    .setup()
    .fieldsArray.map(({ name, id, resolvedType, packed, hasPresence }) => [name, id, resolvedType?.fullName, packed, !!hasPresence])

it('resolves every field of the history, workflow and common messages like the SDK', () => {
  const lazy = createLazyRoot(eager.toJSON().nested ?? {})
  const types = listTypes(eager).filter(({ fullName }) => /^\.temporal\.api\.(history|workflow|common|failure)\./.test(fullName))
  expect(types.length).toBeGreaterThan(100)
  for (const type of types) expect(describeFields(lazy.lookupType(type.fullName)), type.fullName).toEqual(describeFields(type))
})

it('makes the SDK build only the types of the requests that it sends', async () => {
  const script = `
    ;(await import('${new URL('../../src/temporal/lazy-protobuf.ts', import.meta.url)}')).buildTemporalTypesLazily()
    const { Connection } = await import('@temporalio/client')
    const { workflowservice } = (await import('@temporalio/proto')).default.temporal.api
    void Connection.lazy({ address: '127.0.0.1:1' }).workflowService.getSystemInfo({})
    console.log(Object.keys(workflowservice.v1.nested).join())
    process.exit()`
  const { stdout } = await run({ program: process.execPath, args: ['--input-type=module', '--eval', script], cwd: import.meta.dirname })
  expect(stdout).toBe('WorkflowService,GetSystemInfoRequest,GetSystemInfoResponse\n')
})
