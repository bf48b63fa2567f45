/** The schema as plain data: what may stand at a place of the configuration. */
import { z } from 'zod'
import { configSchema } from './schema.ts'
import type { ConfigPath } from './problem.ts'

/** The subset of JSON Schema that zod generates for the configuration. */
export interface JsonSchemaNode {
  type?: string
  description?: string
  default?: unknown
  enum?: unknown[]
  const?: unknown
  format?: string
  pattern?: string
  minimum?: number
  maximum?: number
  properties?: Record<string, JsonSchemaNode>
  required?: string[]
  additionalProperties?: JsonSchemaNode | boolean
  propertyNames?: JsonSchemaNode
  items?: JsonSchemaNode
  oneOf?: JsonSchemaNode[]
  anyOf?: JsonSchemaNode[]
}

/** Returns the JSON Schema of holdfast.yaml as it is written: keys with a default are optional. */
export function buildConfigJsonSchema(): JsonSchemaNode {
  return z.toJSONSchema(configSchema, { io: 'input' }) as JsonSchemaNode
}

/** Returns the schemas that apply at the path. There are several if `value` does not select one variant of a union. */
export function findSchemasAt(path: ConfigPath, value: unknown): JsonSchemaNode[] {
  let shapes = selectVariants(buildConfigJsonSchema(), value)
  let here = value
  for (const word of path) {
    here = isObject(here) || Array.isArray(here) ? (here as Record<string | number, unknown>)[word] : undefined
    const next = here
    shapes = shapes.flatMap((shape) => findChildSchema(shape, word)).flatMap((shape) => selectVariants(shape, next))
  }
  return shapes
}

/** Returns the keys that are valid at the path. */
export function listKeysAt(path: ConfigPath, value: unknown): string[] {
  return [
    ...new Set(
      findSchemasAt(path, value).flatMap((shape) => [
        ...Object.keys(shape.properties ?? {}),
        ...((shape.propertyNames?.enum ?? []) as string[]),
      ]),
    ),
  ]
}

function findChildSchema(shape: JsonSchemaNode, word: string | number): JsonSchemaNode[] {
  const next = typeof word === 'number' ? shape.items : (shape.properties?.[word] ?? shape.additionalProperties)
  return typeof next === 'object' ? [next] : []
}

// Selects the variants of a union whose constant, such as `type: s3`, matches the value. Returns all variants if none matches.
function selectVariants(shape: JsonSchemaNode, value: unknown): JsonSchemaNode[] {
  const all = shape.oneOf ?? shape.anyOf
  if (!all) return [shape]
  const fitting = all.filter((one) =>
    Object.entries(one.properties ?? {}).some(([key, { const: word }]) => word !== undefined && isObject(value) && value[key] === word),
  )
  return fitting.length > 0 ? fitting : all
}

export function isObject(value: unknown): value is Record<string, unknown> {
  return typeof value === 'object' && value !== null && !Array.isArray(value)
}
