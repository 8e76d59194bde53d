"""Operations on settings, and on whole queues, prefixes or stores."""
