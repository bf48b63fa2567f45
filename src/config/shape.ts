/** The schema as plain data: what may stand at a place of the configuration. */
import { z } from 'zod'
import { configSchema } from './schema.ts'
import type { Path } from './problem.ts'

/** The subset of JSON Schema that zod generates for the configuration. */
export interface Shape {
  type?: string
  description?: string
  default?: unknown
  enum?: unknown[]
  const?: unknown
  format?: string
  pattern?: string
  minimum?: number
  maximum?: number
  properties?: Record<string, Shape>
  required?: string[]
  additionalProperties?: Shape | boolean
  propertyNames?: Shape
  items?: Shape
  oneOf?: Shape[]
  anyOf?: Shape[]
}

/** Returns the JSON Schema of holdfast.yaml as it is written: keys with a default are optional. */
export function configShape(): Shape {
  return z.toJSONSchema(configSchema, { io: 'input' }) as Shape
}

/** Returns the schemas that apply at the path. There are several if `value` does not select one variant of a union. */
export function shapesAt(path: Path, value: unknown): Shape[] {
  let shapes = variants(configShape(), value)
  let here = value
  for (const word of path) {
    here = isObject(here) || Array.isArray(here) ? (here as Record<string | number, unknown>)[word] : undefined
    const next = here
    shapes = shapes.flatMap((shape) => step(shape, word)).flatMap((shape) => variants(shape, next))
  }
  return shapes
}

/** Returns the keys that are valid at the path. */
export function keysAt(path: Path, value: unknown): string[] {
  return [
    ...new Set(
      shapesAt(path, value).flatMap((shape) => [
        ...Object.keys(shape.properties ?? {}),
        ...((shape.propertyNames?.enum ?? []) as string[]),
      ]),
    ),
  ]
}

function step(shape: Shape, word: string | number): Shape[] {
  const next = typeof word === 'number' ? shape.items : (shape.properties?.[word] ?? shape.additionalProperties)
  return typeof next === 'object' ? [next] : []
}

// Selects the variants of a union whose constant, such as `type: s3`, matches the value. Returns all variants if none matches.
function variants(shape: Shape, value: unknown): Shape[] {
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
