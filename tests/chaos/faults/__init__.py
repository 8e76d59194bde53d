"""Everything that is done to a cluster, by what it is done to. Each fault is a coroutine of the fault context and a random generator.

A fault does its harm, holds it for a while (``context.hold`` ends early once the round is over), and puts it right itself.
"""
