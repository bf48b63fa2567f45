/** Reads gigabytes of a program's output with little CPU time and no garbage. */
import { randomUUID } from 'node:crypto'
import { closeSync, constants, openSync, unlinkSync } from 'node:fs'
import { join } from 'node:path'
import type { Command } from './command.ts'
import { type Chain, startChain } from './pipeline.ts'
import { readPipe } from './read-pipe.ts'
import { run } from './run.ts'

/** The output of a running program. */
export interface ProgramOutput {
  /**
   * Yields the output, and throws at its end if the program failed. Each chunk is overwritten when the next one is
   * requested.
   */
  chunks: AsyncGenerator<Buffer>
  /** The running program. Its `stdout` carries no data. */
  chain: Chain
  /** Returns a file descriptor for the output that `chunks` has not yielded, for `readPipe` in another thread. */
  detach(): number
}

/**
 * Runs a program while `use` reads its output, and stops it afterwards. Node allocates a buffer for each read from a
 * child's stdout, and can reuse one only for a pipe that it opens itself, so the output goes through a named pipe.
 *
 * @param options.folder - A private folder, in which the named pipe exists until it is opened.
 */
export async function withProgramOutput<T>(
  command: Command,
  { folder, signal }: { folder: string; signal: AbortSignal },
  use: (output: ProgramOutput) => Promise<T>,
): Promise<T> {
  const path = join(folder, randomUUID())
  await run({ program: 'mkfifo', args: ['-m', '600', path] }, { signal })
  const openReader = () => openSync(path, constants.O_RDONLY | constants.O_NONBLOCK)
  const pipe = readPipe(openReader())
  async function* read(chain: Chain): AsyncGenerator<Buffer> {
    yield* pipe.chunks
    await chain.done
  }

  const spare: number[] = []
  let chain: Chain | undefined
  try {
    // A reader that opens the pipe after its writer has exited is not told of the end.
    spare.push(openReader())
    const stdoutFd = openSync(path, 'w')
    try {
      unlinkSync(path)
      chain = startChain([command], { signal, stdoutFd })
    } finally {
      closeSync(stdoutFd)
    }
    return await use({ chunks: read(chain), chain, detach: () => spare.pop() as number })
  } finally {
    pipe.close()
    for (const fd of spare) closeSync(fd)
    await chain?.stop()
  }
}
