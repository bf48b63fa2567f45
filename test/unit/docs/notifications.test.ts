import { readFileSync } from 'node:fs'
import { expect, it } from 'vitest'
import { channelSchema } from '../../../src/config/sections/notifications.ts'
import { INCIDENT_KINDS } from '../../../src/contract/notify.ts'

it('docs/notifications.md mentions every channel type and incident kind', () => {
  const docs = readFileSync('docs/notifications.md', 'utf8')
  const channels = channelSchema.options.map(({ shape }) => shape.type.value)
  expect(channels.length).toBeGreaterThan(4)
  expect(channels.filter((type) => !new RegExp(`type: ${type}\\b`).test(docs))).toEqual([])
  expect(Object.keys(INCIDENT_KINDS).filter((kind) => !docs.includes(`\`${kind}\``))).toEqual([])
})
