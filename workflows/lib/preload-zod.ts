/**
 * Loads zod once per worker. Without this, every workflow run would initialize its own copy, which takes longer than
 * most workflow tasks. Temporal freezes the exports of preloaded modules, so the schemas themselves cannot be shared.
 */
import { z } from 'zod'

// A run uses a schema once, so compiling it costs more than it saves.
z.config({ jitless: true })
// The first schemas complete zod's global configuration, which is frozen afterwards.
z.object({ text: z.string() })
