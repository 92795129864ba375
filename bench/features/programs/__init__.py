"""Programs that must be declared at module level. Only a row's process can import them."""
