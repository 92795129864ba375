"""What operators work with: job filters, problems and permissions."""
