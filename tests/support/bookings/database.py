"""The variable that names the PostgreSQL server for the tests of `bookings`."""

DATABASE_URL_VARIABLE = "TEST_DATABASE_URL"
