"""Route handlers that back up, restore, move and fail over volumes."""
