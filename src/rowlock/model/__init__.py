"""The lowest layer: values and rules, such as jobs, payloads and settings. No I/O."""
