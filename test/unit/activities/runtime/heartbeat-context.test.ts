import { expect, it } from 'vitest'
import { withProgress } from '../../../../activities/runtime/heartbeat-context.ts'
import type { Artifact } from '../../../../src/core/records/schemas.ts'
import { inActivity } from '../../../support/activity.ts'

const artifact = (part: string): Artifact => ({
  key: `holdfast/v1/orders/x/data/${part}`,
  role: 'checkpoint',
  part,
  required: false,
  storedBytes: 1,
  blake3: '0'.repeat(64),
  compression: 'zstd',
  encryption: 'none',
})

it('sends the checkpoint with heartbeats, and the next attempt receives and forwards it', async () => {
  const beats: unknown[] = []
  const heartbeat = (details: unknown) => beats.push(details)
  await inActivity(
    () =>
      withProgress(async (context) => {
        expect(context.checkpoint).toBeUndefined()
        context.onProgress({ phase: 'objects', parts: 7 })
        context.saveCheckpoint(artifact('first'))
      }),
    1,
    { heartbeat },
  )
  expect(beats.at(-1)).toEqual({ phase: 'objects', parts: 7, checkpoint: artifact('first') })

  const last = beats.at(-1)
  beats.length = 0
  await inActivity(() => withProgress(async ({ checkpoint }) => expect(checkpoint).toEqual(artifact('first'))), 2, {
    heartbeat,
    heartbeatDetails: last,
  })
  // The second attempt saved no checkpoint of its own.
  expect(beats.at(-1)).toMatchObject({ checkpoint: artifact('first') })
})

it('ignores a malformed checkpoint in the heartbeat details', async () => {
  const heartbeatDetails = { phase: 'objects', checkpoint: { key: 'no digest' } }
  await inActivity(() => withProgress(async ({ checkpoint }) => expect(checkpoint).toBeUndefined()), 2, {
    heartbeatDetails,
  })
})
