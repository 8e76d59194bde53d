"""The base class of the commands of ``raftq`` and ``raftqd``, which refuses conflicting repetitions of an option.

click keeps only the last value of a repeated option. A command would then select other tasks than it appears to.
"""

from copy import copy
from typing import Any, Final

import click

# The key in click's ``Context.meta`` for the values of the options that were parsed so far.
_VALUES_KEY: Final = "raftq.option_values"


class StrictCommand(click.Command):
    """A command that refuses two values for an option that takes one, also before and after a subcommand's name."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Check for repetitions, and parse the arguments."""
        if not ctx.resilient_parsing:
            self._refuse_repetitions(ctx, args)
        return super().parse_args(ctx, args)

    def _refuse_repetitions(self, ctx: click.Context, args: list[str]) -> None:
        params = [copy(param) for param in self.get_params(ctx)]
        single = [
            param for param in params if isinstance(param, click.Option) and not param.multiple
        ]
        for option in single:
            option.multiple = True  # so the parser keeps all of its values
        collector = click.Command(self.name, params=params, add_help_option=False)
        values, _, given = collector.make_parser(ctx).parse_args([*args])
        first_values: dict[tuple[str, bool], Any] = ctx.meta.setdefault(_VALUES_KEY, {})
        for option in filter(given.__contains__, single):
            name = option.name or ""
            # An option that all commands share is not exposed, unlike a command's own option with the same name.
            first = first_values.setdefault((name, option.expose_value), values[name][0])
            if any(value != first for value in values[name]):
                raise click.UsageError(
                    f"{max(option.opts, key=len)} is given more than once, but takes only one value.",
                    ctx,
                )


class StrictGroup(StrictCommand, click.Group):
    """A group that is a :class:`StrictCommand`, as are the commands and groups that its decorators add."""

    command_class = StrictCommand
    group_class: type[click.Group] | type[type] = type  # the same class
