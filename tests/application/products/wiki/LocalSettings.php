<?php
$wgSitename = 'Wiki';
$wgServer = 'http://wiki.example.com';
$wgScriptPath = '';
$wgSecretKey = 'example-key-for-tests-only';

$wgDBserver = 'sql';
$wgDBname = 'wiki';
$wgDBuser = 'wiki';
$wgDBpassword = 'secret';
$wgMainCacheType = CACHE_ACCEL;

$wgEnableUploads = true;
$wgRateLimits = [];
$wgShowExceptionDetails = true;
wfLoadSkin( 'Vector' );
