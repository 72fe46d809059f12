# The least that a user must set.
volume: {bucket: "https://s3.example/data"}
