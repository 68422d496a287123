"""What a job's spec says about its data, without regard to the cluster."""
